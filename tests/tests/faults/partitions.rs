//! Links between nodes are cut and stay cut, under transactions with reads. Then one host is destroyed.
//!
//! Every pattern gets a new cluster with `min_replicas`, and all share one PostgreSQL register. The ignored
//! tests are the full campaign: they also bound the epochs and print the pauses. See `scripts/faults`.

use std::fs;

use tests::SMALL_FILES;

use super::*;

/// How long a pattern is watched.
const WATCH_TIME: Duration = Duration::from_secs(4);
pub(super) const THINK_TIME: Duration = Duration::from_millis(5);
const EPOCHS_MAX: u64 = 3;

/// One directed link: from the first node to the second.
type Cut = (u64, u64);

#[test]
#[cfg_attr(not(all(feature = "root", feature = "postgres")), ignore = "needs root and PostgreSQL")]
fn three_patterns_among_three_nodes() {
    let patterns =
        [(both(&[(2, 3)]), 1), (vec![(1, 2), (3, 1)], 2), (both(&[(1, 2), (1, 3), (2, 3)]), 3)];
    in_testbed(3, async |testbed| {
        for (cuts, destroyed) in patterns {
            testbed.try_pattern(3, &cuts, destroyed).await;
        }
    });
}

#[test]
#[ignore = "takes minutes; run by scripts/faults"]
fn every_pattern_among_three_nodes() {
    let links = links(3);
    in_testbed(3, async |testbed| {
        for bits in 1..1_u64 << links.len() {
            let cuts: Vec<Cut> = (0..)
                .zip(&links)
                .filter(|(bit, _)| bits >> bit & 1 == 1)
                .map(|(_, cut)| *cut)
                .collect();
            // Each host in turn is destroyed after a symmetric pattern, and one of them after the others.
            let is_symmetric = cuts.iter().all(|(from, to)| cuts.contains(&(*to, *from)));
            for destroyed in (1..=3).filter(|node| is_symmetric || *node == bits % 3 + 1) {
                assert!(testbed.try_pattern(3, &cuts, destroyed).await <= EPOCHS_MAX);
            }
        }
    });
}

#[test]
#[ignore = "takes minutes; run by scripts/faults"]
fn a_sample_of_patterns_among_five_nodes() {
    let mut prng = Prng::new(5);
    in_testbed(5, async |testbed| {
        for number in 0..16 {
            let (replication, percent) = if number % 2 == 0 { (3, 20) } else { (5, 40) };
            let cuts: Vec<Cut> =
                links(5).into_iter().filter(|_| prng.chance(percent, 100)).collect();
            assert!(
                testbed.try_pattern(replication, &cuts, prng.between(1, 5)).await <= EPOCHS_MAX
            );
        }
    });
}

/// A network and a register, for one cluster after another.
pub(super) struct Testbed {
    nodes: u64,
    network: Arc<Network>,
    reached: Reached,
    directory: tempfile::TempDir,
    cluster_count: u64,
}

pub(super) fn in_testbed(nodes: u64, body: impl AsyncFnOnce(&mut Testbed)) {
    if inside() == Inside::Done {
        return;
    }
    let (directory, network) = (tempfile::tempdir().unwrap(), Arc::new(Network::new(nodes)));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, async {
        let reached =
            Reached::start(&Register::Server(RegisterServer::postgres), directory.path()).await;
        body(&mut Testbed { nodes, network, reached, directory, cluster_count: 0 }).await;
    });
}

impl Testbed {
    /// Starts a cluster with two proxies, and every node a candidate and a log server.
    pub(super) async fn start(&mut self, replication: u64, options: &[&str]) -> Place {
        self.cluster_count += 1;
        let name = format!("cluster-{}", self.cluster_count);
        let directory = self.directory.path().join("cluster");
        let _ = fs::remove_dir_all(&directory);
        let mut site = site(&self.network, &self.reached, self.nodes);
        site.options.extend(options.iter().map(ToString::to_string));
        let roles = Roles { replication, ..Roles::all(self.nodes) };
        let cluster = spawn_blocking(move || {
            let cluster = Cluster::at(&directory, roles, site);
            let text = format!(
                "min_replicas = {}\n{}",
                replication / 2 + 1,
                cluster.definition_text(&name, "tls")
            );
            fs::write(cluster.definition(), text).unwrap();
            cluster.started()
        });
        Place {
            cluster: Arc::new(Mutex::new(cluster.await.unwrap())),
            network: Arc::clone(&self.network),
            client_timeout: None,
        }
    }

    /// Returns the number of epochs that the pattern caused.
    async fn try_pattern(&mut self, replication: u64, cuts: &[Cut], destroyed: u64) -> u64 {
        let (mut site, nodes) = (self.start(replication, SMALL_FILES).await, self.nodes);
        let is_linked = |a: u64, b: u64| !cuts.contains(&(a, b)) && !cuts.contains(&(b, a));
        let reach = |hub: u64| (1..=nodes).filter(|node| is_linked(hub, *node)).count() as u64;
        let has_enough = (1..=nodes).any(|hub| nodes - reach(hub) <= replication / 2);
        site.client_timeout = (!has_enough).then_some(HANG);
        let load = Load::start(&site, THINK_TIME, &mut Prng::new(self.cluster_count)).await;
        load.town.more(ACKNOWLEDGED_MIN).await;
        let before = site.whole().await;

        let (began, all) = (Instant::now(), cuts.to_vec());
        site.aside(move |_, network| network.cut_links(&all)).await;
        tokio::time::sleep(WATCH_TIME).await;
        let outcome = if has_enough {
            load.town.more(ACKNOWLEDGED_MIN).await;
            format!("pause {} ms", load.town.longest_wait_since(began).as_millis())
        } else {
            let is_short =
                |status: &Value| status["health"]["problems"][0]["code"] == "not_enough_replicas";
            site.aside(move |cluster, _| cluster.wait_for(1, "not_enough_replicas", is_short))
                .await;
            "too few replicas".to_owned()
        };
        if let ([(a, b), _], 3) = (cuts, nodes)
            && cuts.contains(&(*b, *a))
        {
            let named = format!("the link between n{} and n{} is broken", a.min(b), a.max(b));
            let names_it =
                move |status: &Value| status["health"]["problems"].to_string().contains(&named);
            site.aside(move |cluster, _| {
                (1..=3).for_each(|id| drop(cluster.wait_for(id, "the link", &names_it)))
            })
            .await;
        }
        let epoch_of = move |cluster: &Cluster, id| {
            cluster.try_status(id).unwrap()["recovery"]["epoch"].as_u64()
        };
        let last = site
            .aside(move |cluster, _| (1..=nodes).filter_map(|id| epoch_of(cluster, id)).max())
            .await;
        let epoch_count = last.unwrap() - before["epoch"].as_u64().unwrap();

        let all = cuts.to_vec();
        site.aside(move |cluster, network| {
            cluster.kill(destroyed);
            fs::remove_dir_all(cluster.node_directory(destroyed)).unwrap();
            network.heal_links(&all);
        })
        .await;
        load.town.more(ACKNOWLEDGED_MIN).await;
        let (leader, count) = (&before["plan"]["leader"], load.finish().await);
        println!(
            "cut {cuts:?}, led by {leader}: {outcome}, {epoch_count} epochs; \
             n{destroyed} destroyed, {count} commits kept"
        );
        epoch_count
    }
}

impl Town {
    /// The longest time that any caller has waited between two acknowledgements.
    pub(super) fn longest_wait_since(&self, since: Instant) -> Duration {
        let waits = self.waits.borrow();
        waits.iter().filter(|(end, _)| *end > since).map(|(_, wait)| *wait).max().unwrap()
    }
}

fn links(nodes: u64) -> Vec<Cut> {
    let from = move |a: u64| (1..=nodes).filter(move |b| *b != a).map(move |b| (a, b));
    (1..=nodes).flat_map(from).collect()
}

fn both(pairs: &[Cut]) -> Vec<Cut> {
    pairs.iter().flat_map(|(a, b)| [(*a, *b), (*b, *a)]).collect()
}
