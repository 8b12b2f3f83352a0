//! Renders SVG line charts of measurements against cluster size.

/// The size of a chart's area, and the distance from one chart to the next, in pixels.
const WIDTH: f64 = 220.0;
const HEIGHT: f64 = 160.0;
const STEP: usize = 300;

/// Colour and dash pattern of each line in a chart.
const STYLES: [(&str, &str); 4] = [("#0072b2", "none"), ("#d55e00", "7 3"), ("#007a59", "2 3"), ("#555", "9 3 2 3")];

/// A chart with up to four lines.
pub(super) struct Chart {
    pub(super) title: &'static str,
    /// The lowest value on the y-axis, and a minimum for its highest value. The axis grows to fit the data.
    pub(super) range: (f64, f64),
    /// The label of each line, and its value for each cluster size.
    pub(super) lines: Vec<(&'static str, Vec<f64>)>,
}

/// Draws three charts side by side. `sizes` is a pair: the label of the x-axis, and the cluster sizes in ascending
/// order.
pub(super) fn draw(title: &str, sizes: (&str, &[usize]), charts: &[Chart; 3]) -> String {
    let mut svg = vec![
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 900 285" font-family="sans-serif" font-size="12">"#
            .to_owned(),
        format!(r#"<title>{title}</title><rect width="900" height="285" fill="white"/>"#),
    ];
    for (nth, chart) in charts.iter().enumerate() {
        svg.push(format!(
            r#"<g transform="translate({} 35)"><text y="-15" font-weight="bold">{}</text>"#,
            50 + nth * STEP,
            chart.title
        ));
        draw_chart(sizes, chart, &mut svg);
        svg.push("</g>".to_owned());
    }
    svg.join("\n") + "\n</svg>\n"
}

fn draw_chart((counted, sizes): (&str, &[usize]), chart: &Chart, svg: &mut Vec<String>) {
    let (Some(first), Some(last)) = (sizes.first(), sizes.last()) else { return };
    let decades = |size: &usize| (*size as f64 / *first as f64).log10();
    let x = |size: &usize| WIDTH * decades(size) / decades(last).max(1.0);
    let (lowest, least_top) = chart.range;
    let top = chart.lines.iter().flat_map(|(_, values)| values).copied().fold(least_top, f64::max);
    let quarter = (top - lowest) / 4.0;
    let unit = 10_f64.powf(quarter.log10().floor());
    let tick = (quarter / unit).ceil() * unit;
    let y = |value: f64| HEIGHT * (1.0 - (value - lowest) / (4.0 * tick));
    for nth in (0..=4).map(f64::from) {
        let value = ((lowest + nth * tick) * 1000.0).round() / 1000.0;
        let y = HEIGHT * (1.0 - nth / 4.0);
        svg.push(format!(
            r##"<path d="M0 {y}h{WIDTH}" stroke="#ddd"/><text x="-6" y="{y}" dy="4" text-anchor="end">{value}</text>"##
        ));
    }
    let labels = sizes.iter().map(|size| (x(size), 16.0, size.to_string()));
    for (x, below, label) in labels.chain([(WIDTH / 2.0, 32.0, counted.to_owned())]) {
        svg.push(format!(r#"<text x="{x:.0}" y="{}" text-anchor="middle">{label}</text>"#, HEIGHT + below));
    }
    for (nth, ((name, values), (colour, dashes))) in chart.lines.iter().zip(STYLES).enumerate() {
        let points: String =
            sizes.iter().zip(values).map(|(size, value)| format!("{:.1},{:.1} ", x(size), y(*value))).collect();
        let left = nth % 2 * 120;
        let top = 212 + nth / 2 * 18;
        let style = format!(r#"fill="none" stroke="{colour}" stroke-width="2" stroke-dasharray="{dashes}""#);
        svg.push(format!(
            r#"<path d="M{points}M{left},{top}h24" {style}/><text x="{left}" y="{top}" dx="29" dy="4">{name}</text>"#
        ));
    }
}
