//! Plots gossip measurements against cluster size.

use super::GossipMeasurement;
use crate::plot::{self, Chart};

type GossipSeries = (&'static str, fn(&GossipMeasurement) -> f64);

const CHARTS: [(&str, &[GossipSeries]); 3] = [
    (
        "Seconds until all nodes know",
        &[
            ("machine lost", |it| it.unplug.as_secs_f64()),
            ("killed", |it| it.kill.as_secs_f64()),
            ("joined", |it| it.join.as_secs_f64()),
            ("stopped", |it| it.leave.as_secs_f64()),
        ],
    ),
    ("Packets per node and second", &[("idle", |it| it.idle.packets), ("during changes", |it| it.busy.packets)]),
    ("Bytes per node and second", &[("idle", |it| it.idle.bytes), ("during changes", |it| it.busy.bytes)]),
];

/// Renders three SVG charts, with the number of nodes on the x-axis. `sizes` must be in ascending order.
pub fn plot(sizes: &[GossipMeasurement]) -> String {
    let line = |(name, value): &GossipSeries| (*name, sizes.iter().map(value).collect());
    let charts =
        CHARTS.map(|(title, lines)| Chart { title, range: (0.0, 4.0), lines: lines.iter().map(line).collect() });
    let nodes: Vec<usize> = sizes.iter().map(|size| size.nodes).collect();
    plot::draw("Simulated gossip by the number of nodes", ("nodes", &nodes), &charts)
}
