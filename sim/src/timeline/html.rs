//! Draws a timeline as one HTML page with inline SVG. The page has no script and loads nothing.

use std::collections::{BTreeMap, BTreeSet};

use super::{Event, Kind, Row, Timeline, escape_controls, seconds};
use crate::clock::Moment;

const LABEL_PX: f64 = 130.0;
const PLOT_PX: f64 = 1100.0;
const MARGIN_PX: f64 = 40.0;
const ROW_PX: f64 = 34.0;
const TICKS: u32 = 10;
const LABEL_CHARS_MAX: usize = 16;
/// The share of the axis that is proportional to time. The rest is divided evenly among the events.
const LINEAR_SHARE: f64 = 0.3;

const HEAD: &str = r#"<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">
<style>
body { font: 14px/1.4 system-ui, sans-serif; margin: 24px; color: #1c2430; background: #fff }
h1 { font-size: 20px }
pre { white-space: pre-wrap; overflow-wrap: anywhere; padding: 10px; background: #fdecec }
svg { width: 100%; min-width: 900px; font-size: 12px }
table { border-collapse: collapse }
td, th { padding: 1px 16px 1px 4px; text-align: left; vertical-align: top }
td:first-child { text-align: right; font-variant-numeric: tabular-nums; white-space: nowrap }
td:nth-child(2) { min-width: 90px }
td:last-child { overflow-wrap: anywhere }
tr:target { outline: 2px solid #1c2430 }
tr.fault { background: #fdeedd } tr.epoch { background: #e3ecfb } tr.notice { background: #f1e8f8 }
.key { padding: 0 12px 0 5px; border-left: 14px solid var(--c) }
rect { fill: var(--c) } line { stroke: var(--c) }
.up { --c: #b5dcc0 } .fault { --c: #d9730d } .epoch { --c: #a9c4ef } .notice { --c: #8a4fb8 }
.operation, .commits { --c: #37506e } .failure { --c: #c81e1e } .grid { --c: #e4e7eb }
rect.fault { opacity: .7 } line.failure { stroke-width: 3 }
</style>
"#;

const KEY: &str = r#"<p><span class="key up">running</span> <span class="key fault">fault</span>
<span class="key epoch">epoch</span> <span class="key notice">notice</span>
<span class="key operation">commit, write or log line</span> <span class="key failure">failure</span></p>
<p>Times are virtual seconds. The axis is stretched where events are dense.
Point at a mark to read it, or click it to find it in the table.</p>
"#;

/// Maps moments to pixels, so that a long outage does not squeeze everything else into a line.
struct Axis {
    /// Ascending in both, from the start to the end of the run.
    points: Vec<(u64, f64)>,
}

struct Chart {
    axis: Axis,
    tops: BTreeMap<Row, f64>,
    faults_end: Option<Moment>,
    svg: String,
}

impl Timeline {
    /// A self-contained page. `failure` is the text of the failure that ended the run, if any.
    #[must_use]
    pub fn to_html(&self, title: &str, failure: Option<&str>) -> String {
        let (events, title) = (self.events(), escape(title));
        let mut page = format!("{HEAD}<title>{title}</title>\n<h1>{title}</h1>\n");
        page += &match failure {
            Some(text) => format!("<pre id=\"failure\">{}</pre>\n", escape(text)),
            None => "<p>The run passed.</p>\n".to_owned(),
        };
        page += &self.chart(&events, failure.is_some());
        page += KEY;
        let omitted = self.count - events.len() as u64;
        if omitted > 0 {
            page += &format!("<p>{omitted} early events are not shown.</p>\n");
        }
        page += "<table>\n<tr><th>time<th>where<th>event\n";
        for (index, event) in events.iter().enumerate() {
            page += &format!(
                "<tr id=\"e{index}\" class=\"{}\"><td>{}<td>{}<td>{}\n",
                class(event.kind),
                seconds(event.at),
                escape(&self.label(event.row)),
                escape(&event.text)
            );
        }
        page + "</table>\n</html>\n"
    }

    fn chart(&self, events: &[&Event], has_failed: bool) -> String {
        let mut rows: BTreeSet<Row> = events.iter().map(|event| event.row).collect();
        rows.insert(Row::Epochs);
        // The first two rows are the times and the commits.
        let tops = rows.iter().zip(2..).map(|(row, index)| (*row, f64::from(index) * ROW_PX));
        let height = (rows.len() + 2) as f64 * ROW_PX;
        let axis = Axis::new(events, self.end);
        let mut chart =
            Chart { axis, tops: tops.collect(), faults_end: self.faults_end, svg: String::new() };
        chart.draw_ticks(height);
        chart.draw_label(ROW_PX, "commits");
        chart.draw_commits(self.commits.iter().copied());
        for (row, top) in chart.tops.clone() {
            chart.draw_label(top, &self.label(row));
        }
        chart.draw_spans(events, self.end);
        for (index, event) in events.iter().enumerate() {
            chart.draw_mark(index, event, &self.line(event));
        }
        if has_failed {
            let x = LABEL_PX + PLOT_PX;
            chart.svg += &format!(
                "<a href=\"#failure\"><line class=\"failure\" x1=\"{x}\" x2=\"{x}\" y1=\"24\" \
                 y2=\"{height}\"><title>failure at {} s</title></line></a>\n",
                seconds(self.end)
            );
        }
        let width = LABEL_PX + PLOT_PX + MARGIN_PX;
        format!(
            "<svg viewBox=\"0 0 {width} {height}\" aria-label=\"timeline\">\n{}</svg>\n",
            chart.svg
        )
    }
}

impl Chart {
    fn draw_ticks(&mut self, height: f64) {
        for tick in 0..=TICKS {
            let x = LABEL_PX + PLOT_PX * f64::from(tick) / f64::from(TICKS);
            self.svg += &format!(
                "<line class=\"grid\" x1=\"{x}\" x2=\"{x}\" y1=\"24\" y2=\"{height}\"/>\
                 <text x=\"{x}\" y=\"18\" text-anchor=\"middle\">{:.3} s</text>\n",
                self.axis.seconds_at(x)
            );
        }
    }

    fn draw_label(&mut self, top: f64, label: &str) {
        let mut short: String = label.chars().take(LABEL_CHARS_MAX).collect();
        if short.len() < label.len() {
            short.push('…');
        }
        self.svg += &format!("<text x=\"0\" y=\"{}\">{}</text>\n", top + 21.0, escape(&short));
    }

    /// A histogram with bars of three pixels.
    fn draw_commits(&mut self, commits: impl Iterator<Item = Moment>) {
        let mut bars: BTreeMap<u32, u32> = BTreeMap::new();
        commits.for_each(|at| *bars.entry(self.axis.x(at) as u32 / 3).or_default() += 1);
        let highest = f64::from(bars.values().copied().max().unwrap_or(1));
        for (bar, count) in bars {
            let height = 2.0 + 24.0 * f64::from(count) / highest;
            self.svg += &format!(
                "<rect class=\"commits\" x=\"{}\" y=\"{:.1}\" width=\"2\" height=\"{height:.1}\">\
                 <title>{count} acknowledged</title></rect>\n",
                bar * 3,
                2.0 * ROW_PX - 4.0 - height
            );
        }
    }

    /// Bars for epochs and for the times at which processes run.
    fn draw_spans(&mut self, events: &[&Event], end: Moment) {
        let mut open: BTreeMap<Row, (Moment, Kind)> = BTreeMap::new();
        for event in events {
            let closed = match event.kind {
                Kind::Start | Kind::Epoch(_) => open.insert(event.row, (event.at, event.kind)),
                Kind::Stop => open.remove(&event.row),
                _ => None,
            };
            if let Some((since, kind)) = closed {
                self.draw_span(event.row, kind, since, event.at);
            }
        }
        for (row, (since, kind)) in open {
            self.draw_span(row, kind, since, end);
        }
    }

    fn draw_span(&mut self, row: Row, kind: Kind, since: Moment, until: Moment) {
        let (x, y) = (self.axis.x(since), self.tops[&row] + 8.0);
        let width = (self.axis.x(until) - x - 1.0).max(1.0);
        self.svg += &format!("{}/>\n", rect(kind, x, y, width, 18.0));
        if let (Kind::Epoch(epoch), true) = (kind, width > 26.0) {
            self.svg += &format!("<text x=\"{:.1}\" y=\"{}\">{epoch}</text>\n", x + 5.0, y + 13.0);
        }
    }

    fn draw_mark(&mut self, index: usize, event: &Event, line: &str) {
        let (x, top) = (self.axis.x(event.at), self.tops[&event.row]);
        let (y, width, height) = match event.kind {
            Kind::Start | Kind::Stop => return,
            Kind::Fault { ms } => {
                let planned = event.at.plus_ns(ms * 1_000_000);
                let end = self.faults_end.filter(|end| event.at < *end).unwrap_or(planned);
                let until = self.axis.x(planned.min(end));
                (top + 2.0, (until - x).max(3.0), 10.0)
            }
            Kind::Epoch(_) | Kind::Notice => (top + 8.0, 3.0, 18.0),
            Kind::Operation => (top + 16.0, 1.5, 10.0),
        };
        self.svg += &format!(
            "<a href=\"#e{index}\">{}><title>{}</title></rect></a>\n",
            rect(event.kind, x, y, width, height),
            escape(line.trim_start())
        );
    }
}

impl Axis {
    fn new(events: &[&Event], end: Moment) -> Self {
        let end = end.0.max(1);
        let times: BTreeSet<u64> =
            events.iter().map(|event| event.at.0.min(end)).chain([0, end]).collect();
        let last = (times.len() - 1) as f64;
        let points = times.into_iter().enumerate().map(|(rank, ns)| {
            let linear = LINEAR_SHARE * ns as f64 / end as f64;
            (ns, LABEL_PX + PLOT_PX * (linear + (1.0 - LINEAR_SHARE) * rank as f64 / last))
        });
        Self { points: points.collect() }
    }

    fn x(&self, at: Moment) -> f64 {
        let [(from, left), (to, right)] = self.segment(|(ns, _)| *ns <= at.0);
        left + (right - left) * (at.0.min(to) - from) as f64 / (to - from) as f64
    }

    fn seconds_at(&self, x: f64) -> f64 {
        let [(from, left), (to, right)] = self.segment(|(_, px)| *px <= x);
        (from as f64 + (to - from) as f64 * (x - left) / (right - left)) / 1e9
    }

    fn segment(&self, is_before: impl Fn(&(u64, f64)) -> bool) -> [(u64, f64); 2] {
        let next = self.points.partition_point(is_before).clamp(1, self.points.len() - 1);
        [self.points[next - 1], self.points[next]]
    }
}

/// An opening tag without its end.
fn rect(kind: Kind, x: f64, y: f64, width: f64, height: f64) -> String {
    let class = class(kind);
    format!(
        "<rect class=\"{class}\" x=\"{x:.1}\" y=\"{y}\" width=\"{width:.1}\" height=\"{height}\""
    )
}

const fn class(kind: Kind) -> &'static str {
    match kind {
        Kind::Start | Kind::Stop => "up",
        Kind::Fault { .. } => "fault",
        Kind::Epoch(_) => "epoch",
        Kind::Notice => "notice",
        Kind::Operation => "operation",
    }
}

/// For the content of elements. No text of a run is put into an attribute.
fn escape(text: &str) -> String {
    escape_controls(text).replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
