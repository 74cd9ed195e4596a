//! CPU time and memory of the server's processes, of this process and of the host, from `/proc`.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hdrhistogram::Histogram;
use rustix::time::{ClockId, clock_gettime};
use serde_json::{Value, json};

// Fields of /proc/PID/stat, numbered as in proc(5).
const PARENT: usize = 4;
const OWN_TICKS: [usize; 2] = [14, 15];
const REAPED_CHILDREN_TICKS: [usize; 2] = [16, 17];

/// CPU seconds.
pub(crate) struct Usage {
    pub(crate) server: f64,
    pub(crate) client: f64,
    main_threads: Vec<f64>,
    host_idle: f64,
    host_total: f64,
}

impl Usage {
    pub(crate) fn read(servers: &[u32]) -> Result<Self> {
        let server = with_children(servers)?
            .iter()
            .map(|(_, stat)| stat.seconds(OWN_TICKS) + stat.seconds(REAPED_CHILDREN_TICKS))
            .sum();
        let main_threads = servers
            .iter()
            .map(|pid| Ok(Stat::read(&format!("{pid}/task/{pid}"))?.seconds(OWN_TICKS)))
            .collect::<Result<_>>()?;
        // The first line: cpu user nice system idle iowait irq softirq steal.
        let host = fs::read_to_string("/proc/stat")?;
        let host: Vec<u64> = host.split_whitespace().skip(1).take(8).flat_map(str::parse).collect();
        ensure!(host.len() == 8, "/proc/stat has an unknown format");
        Ok(Self {
            server,
            client: Duration::try_from(clock_gettime(ClockId::ProcessCPUTime))?.as_secs_f64(),
            main_threads,
            host_idle: seconds(host[3] + host[4]),
            host_total: seconds(host.iter().sum()),
        })
    }

    pub(crate) fn since(&self, before: &Self) -> Self {
        let main_threads = self.main_threads.iter().zip(&before.main_threads);
        Self {
            server: self.server - before.server,
            client: self.client - before.client,
            main_threads: main_threads.map(|(now, then)| now - then).collect(),
            host_idle: self.host_idle - before.host_idle,
            host_total: self.host_total - before.host_total,
        }
    }

    /// The result of a window with this usage. `us` has the latency of each request of `records` records.
    pub(crate) fn figures(&self, us: &Histogram<u64>, records: u32, seconds: f64) -> Value {
        let operations = us.len() as f64 * f64::from(records);
        let us_each = |cpu_seconds: f64| cpu_seconds * 1e6 / operations;
        let ms = |quantile| us.value_at_quantile(quantile) as f64 / 1e3;
        json!({
            "rate": operations / seconds,
            "p50_ms": ms(0.5),
            "p99_ms": ms(0.99),
            "p999_ms": ms(0.999),
            "server_cpu_us": us_each(self.server),
            "main_thread_cpu_us": us_each(self.busiest_main_thread()),
            "client_cpu_us": us_each(self.client),
            "other_cpu_share": self.other_share(),
        })
    }

    /// Of several nodes, this one limits the rate.
    pub(crate) fn busiest_main_thread(&self) -> f64 {
        self.main_threads.iter().copied().fold(0.0, f64::max)
    }

    /// The share of all cores that went to other processes, kernel threads and the hypervisor.
    pub(crate) fn other_share(&self) -> f64 {
        (self.host_total - self.host_idle - self.server - self.client).max(0.0) / self.host_total
    }
}

/// Resident memory, in which pages that the processes share count once (PSS).
pub(crate) fn resident_mib(servers: &[u32]) -> Result<f64> {
    let kib = |pid: u32| -> Option<f64> {
        let text = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).ok()?;
        text.split_once("\nPss:")?.1.split_whitespace().next()?.parse().ok()
    };
    Ok(with_children(servers)?.iter().filter_map(|(pid, _)| kib(*pid)).sum::<f64>() / 1024.0)
}

fn with_children(servers: &[u32]) -> Result<Vec<(u32, Stat)>> {
    let is_server = |pid: u64| servers.iter().any(|server| u64::from(*server) == pid);
    let processes = fs::read_dir("/proc")?.flatten().filter_map(|entry| {
        let pid: u32 = entry.file_name().to_str()?.parse().ok()?;
        // It may have exited since it was listed.
        let stat = Stat::read(&pid.to_string()).ok()?;
        (is_server(pid.into()) || is_server(stat.field(PARENT))).then_some((pid, stat))
    });
    Ok(processes.collect())
}

/// The fields of a `stat` file from the third on.
struct Stat(Vec<u64>);

impl Stat {
    fn read(process: &str) -> Result<Self> {
        let path = format!("/proc/{process}/stat");
        let text = fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
        // The second field is a name in parentheses, and may contain anything.
        let (_, rest) = text.rsplit_once(')').with_context(|| format!("{path} has no name"))?;
        Ok(Self(rest.split_whitespace().map(|field| field.parse().unwrap_or(0)).collect()))
    }

    fn field(&self, number: usize) -> u64 {
        self.0[number - 3]
    }

    fn seconds(&self, [user, system]: [usize; 2]) -> f64 {
        seconds(self.field(user) + self.field(system))
    }
}

fn seconds(ticks: u64) -> f64 {
    ticks as f64 / rustix::param::clock_ticks_per_second() as f64
}
