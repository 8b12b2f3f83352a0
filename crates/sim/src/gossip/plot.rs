//! Draws the measurements of clusters of several sizes as SVG.

use super::Scale;

/// The size of a chart's area, and the distance from one chart to the next, in pixels.
const WIDTH: f64 = 220.0;
const HEIGHT: f64 = 160.0;
const STEP: usize = 300;

/// Colour and dash pattern of each line in a chart.
const STYLES: [(&str, &str); 4] = [("#0072b2", "none"), ("#d55e00", "7 3"), ("#007a59", "2 3"), ("#555", "9 3 2 3")];

type Line = (&'static str, fn(&Scale) -> f64);

const CHARTS: [(&str, &[Line]); 3] = [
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

/// Three charts over the number of nodes. `sizes` are in ascending order.
pub fn plot(sizes: &[Scale]) -> String {
    let mut svg = vec![
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 900 285" font-family="sans-serif" font-size="12">"#
            .to_owned(),
        r#"<title>Simulated gossip by the number of nodes</title><rect width="900" height="285" fill="white"/>"#
            .to_owned(),
    ];
    for (nth, (title, lines)) in CHARTS.into_iter().enumerate() {
        svg.push(format!(
            r#"<g transform="translate({} 35)"><text y="-15" font-weight="bold">{title}</text>"#,
            50 + nth * STEP
        ));
        chart(sizes, lines, &mut svg);
        svg.push("</g>".to_owned());
    }
    svg.join("\n") + "\n</svg>\n"
}

fn chart(sizes: &[Scale], lines: &[Line], svg: &mut Vec<String>) {
    let (Some(first), Some(last)) = (sizes.first(), sizes.last()) else { return };
    let decades = |size: &Scale| (size.nodes as f64 / first.nodes as f64).log10();
    let x = |size: &Scale| WIDTH * decades(size) / decades(last).max(1.0);
    let quarter = lines.iter().flat_map(|(_, value)| sizes.iter().map(value)).fold(4.0, f64::max) / 4.0;
    let unit = 10_f64.powf(quarter.log10().floor());
    let tick = (quarter / unit).ceil() * unit;
    let y = |value: f64| HEIGHT * (1.0 - value / (4.0 * tick));
    for value in (0..=4).map(|nth| f64::from(nth) * tick) {
        let y = y(value);
        svg.push(format!(
            r##"<path d="M0 {y}h{WIDTH}" stroke="#ddd"/><text x="-6" y="{y}" dy="4" text-anchor="end">{value}</text>"##
        ));
    }
    let labels = sizes.iter().map(|size| (x(size), 16.0, size.nodes.to_string()));
    for (x, below, label) in labels.chain([(WIDTH / 2.0, 32.0, "nodes".to_owned())]) {
        svg.push(format!(r#"<text x="{x:.0}" y="{}" text-anchor="middle">{label}</text>"#, HEIGHT + below));
    }
    for (nth, ((name, value), (colour, dashes))) in lines.iter().zip(STYLES).enumerate() {
        let points: String = sizes.iter().map(|size| format!("{:.1},{:.1} ", x(size), y(value(size)))).collect();
        let (left, top) = (nth % 2 * 120, 212 + nth / 2 * 18);
        let style = format!(r#"fill="none" stroke="{colour}" stroke-width="2" stroke-dasharray="{dashes}""#);
        svg.push(format!(
            r#"<path d="M{points}M{left},{top}h24" {style}/><text x="{left}" y="{top}" dx="29" dy="4">{name}</text>"#
        ));
    }
}
