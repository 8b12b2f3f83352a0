//! Renders a recording as a sequence diagram in text, Mermaid or SVG. Recorded text is escaped for each format.

use std::collections::{BTreeMap, BTreeSet};

use super::{TrafficEvent, TrafficRecord, clipped, endpoints, kind};

/// The maximum number of programs that get their own lane (vertical line) in a diagram. All other programs share one
/// extra lane.
const MAX_LANES: usize = 16;
/// The maximum length, in messages, of an exchange that is detected as repeating.
const MAX_PERIOD: usize = 12;

/// A sequence diagram: one vertical lane per participant, and rows of messages and notes.
#[derive(Default)]
pub struct SequenceDiagram {
    lanes: Vec<String>,
    rows: Vec<DiagramRow>,
}

#[derive(Clone)]
pub(crate) struct DiagramRow {
    /// The time in seconds.
    pub(crate) t: f64,
    /// The arrow's source and destination lanes, or `None` for a note. If both are the same, the row marks that lane.
    pub(crate) arrow: Option<[usize; 2]>,
    pub(crate) label: String,
    /// The tooltip of the label in SVG, or empty.
    pub(crate) detail: String,
}

impl DiagramRow {
    /// A row without a tooltip.
    pub(crate) fn new(t: f64, arrow: Option<[usize; 2]>, label: String) -> DiagramRow {
        DiagramRow { t, arrow, label, detail: String::new() }
    }
}

impl SequenceDiagram {
    /// A diagram of exactly these rows. There must be at least one lane.
    pub(crate) fn new(lanes: Vec<String>, rows: Vec<DiagramRow>) -> SequenceDiagram {
        SequenceDiagram { lanes, rows }
    }

    /// Builds the diagram, or returns `None` if there is nothing to show. With `all`, repeats are not collapsed and
    /// connection closes are included.
    pub fn of(records: &[TrafficRecord], all: bool) -> Option<SequenceDiagram> {
        let mut diagram = SequenceDiagram::default();
        let endpoints_by_conn = endpoints(records);
        let mut closed = BTreeSet::new();
        for TrafficRecord { t, event } in records {
            let (names, label) = match event {
                TrafficEvent::Data(data) if data.raw.trim().is_empty() => continue,
                TrafficEvent::Data(data) => (Some(data.dir.order(endpoints_by_conn[&data.conn])), kind(&data.raw)),
                TrafficEvent::Udp { from, to, raw } => (Some([&**from, to]), format!("UDP {}", kind(raw))),
                TrafficEvent::Close { conn, by }
                    if all && endpoints_by_conn.contains_key(conn) && closed.insert(conn) =>
                {
                    let [client, server] = endpoints_by_conn[conn];
                    (Some(if by == server { [server, client] } else { [client, server] }), "(closes)".to_owned())
                }
                TrafficEvent::Refused { from, to, .. } => (Some([&**from, "(nobody)"]), format!("(calls {to})")),
                TrafficEvent::Killed { label } => (None, format!("{label} is killed")),
                TrafficEvent::Note { text } => (None, text.clone()),
                TrafficEvent::Close { .. } | TrafficEvent::Proc { .. } => continue,
            };
            let arrow = names.map(|names| names.map(|name| diagram.lane(name)));
            diagram.rows.push(DiagramRow::new(*t, arrow, clipped(&label, 100)));
        }
        if !all {
            diagram.collapse_repeats();
        }
        (!diagram.lanes.is_empty()).then_some(diagram)
    }

    fn lane(&mut self, name: &str) -> usize {
        let name = clipped(name, 40);
        self.lanes.iter().position(|lane| *lane == name).unwrap_or_else(|| {
            self.lanes.truncate(MAX_LANES);
            self.lanes.push(if self.lanes.len() < MAX_LANES { name } else { "(others)".to_owned() });
            self.lanes.len() - 1
        })
    }

    /// Collapses each repeated exchange between two programs into its first round plus a count. Rounds may have other
    /// programs' messages between them, but not a note row.
    fn collapse_repeats(&mut self) {
        let mut pairs = BTreeMap::<_, Vec<&mut DiagramRow>>::new();
        let mut section = 0;
        for row in &mut self.rows {
            match row.arrow {
                Some([from, to]) => pairs.entry((section, from.min(to), from.max(to))).or_default().push(row),
                None => section += 1,
            }
        }
        for mut rows in pairs.values_mut().map(Vec::as_mut_slice) {
            while !rows.is_empty() {
                let rounds = |period: usize| {
                    let shifted = rows.iter().zip(rows.iter().skip(period));
                    1 + shifted.take_while(|(a, b)| (a.arrow, &a.label) == (b.arrow, &b.label)).count() / period
                };
                let choices = (1..=MAX_PERIOD).rev().map(|period| (period, rounds(period)));
                let (period, count) = choices.max_by_key(|(period, count)| period * (count - 1)).unwrap_or((1, 1));
                let (run, rest) = rows.split_at_mut(period * count);
                for (index, row) in run.iter_mut().enumerate().filter(|_| count > 1) {
                    row.label = if index < period { format!("{} ×{count}", row.label) } else { String::new() };
                }
                rows = rest;
            }
        }
        self.rows.retain(|row| !row.label.is_empty());
    }

    /// The character column of each lane and of the right edge, spaced so that all names and labels fit.
    fn columns(&self) -> Vec<usize> {
        let mut columns = vec![0];
        for (lane, name) in self.lanes.iter().enumerate() {
            let ends = self.rows.iter().filter_map(|row| {
                let [from, to] = row.arrow.filter(|[from, to]| *from.max(to) == lane + usize::from(from != to))?;
                Some(columns[from.min(to)] + row.label.chars().count() + 7)
            });
            columns.push(ends.fold(columns[lane] + name.chars().count() + 4, usize::max));
        }
        columns
    }

    /// Renders the diagram as text for a terminal.
    pub fn text(&self) -> String {
        let columns = self.columns();
        let draw = |margin: &str, pieces: Vec<(usize, String)>| {
            let mut line = vec![' '; columns[self.lanes.len()]];
            for column in columns[..self.lanes.len()].iter() {
                line[*column] = '|';
            }
            for (column, text) in pieces {
                line.splice(column..line.len().min(column + text.chars().count()), text.chars());
            }
            format!("{margin:>9}  {}\n", String::from_iter(line).trim_end())
        };
        let mut text = draw("seconds", columns.iter().copied().zip(self.lanes.clone()).collect());
        for DiagramRow { t, arrow, label, .. } in &self.rows {
            let label = format!(" {label} ");
            let piece = match arrow.map(|lanes| lanes.map(|lane| columns[lane])) {
                Some([from, to]) if from < to => (from + 1, format!("{label:-^0$}>", to - from - 2)),
                Some([from, to]) => (to + 1, format!("<{label:-^0$}", (from - to).saturating_sub(2))),
                None => (0, format!("=={label}==")),
            };
            text += &draw(&format!("{t:.3}"), vec![piece]);
        }
        text
    }

    /// Renders the diagram for a `mermaid` block in Markdown.
    pub fn mermaid(&self) -> String {
        let mut text = "sequenceDiagram\n".to_owned();
        for (lane, name) in self.lanes.iter().enumerate() {
            text += &format!("    participant p{lane} as {}\n", escaped(name, "#"));
        }
        for DiagramRow { arrow, label, .. } in &self.rows {
            let note = format!("Note over p0,p{}", self.lanes.len() - 1);
            let head = arrow.map_or(note, |[from, to]| format!("p{from}->>p{to}"));
            text += &format!("    {head}: {}\n", escaped(label, "#"));
        }
        text
    }

    /// Renders the diagram as a self-contained SVG.
    pub fn svg(&self) -> String {
        let xs: Vec<usize> = self.columns().iter().map(|column| 100 + 8 * column).collect();
        let width = self.rows.iter().map(|row| 110 + 8 * row.label.chars().count()).fold(xs[xs.len() - 1], usize::max);
        let height = 60 + 26 * self.rows.len();
        let text =
            |x, y, class, text: &str| format!("<text x='{x}' y='{y}' class='{class}'>{}</text>\n", escape_markup(text));
        let mut svg = format!(
            "<svg xmlns='http://www.w3.org/2000/svg' width='{width}' height='{height}' viewBox='0 0 {width} {height}'>\n\
             <title>Sequence diagram</title><style>text{{font:13px monospace;stroke:#fff;stroke-width:4;paint-order:stroke}}\
             .name{{font-weight:bold}}.time{{fill:#666;text-anchor:end}}.label{{text-anchor:middle}}.note{{fill:#a40}}</style>\n\
             <rect width='100%' height='100%' fill='#fff'/>\n"
        );
        for (name, x) in self.lanes.iter().zip(&xs) {
            svg += &format!("<path d='M{x} 32V{height}' stroke='#bbb'/>{}", text(x - 8, 24, "name", name));
        }
        for (DiagramRow { t, arrow, label, detail }, y) in self.rows.iter().zip((60..).step_by(26)) {
            svg += &text(84, y + 4, "time", &format!("{t:.3}"));
            let Some([from, to]) = arrow.map(|lanes| lanes.map(|lane| xs[lane])) else {
                svg += &text(104, y + 4, "note", label);
                continue;
            };
            if from == to {
                svg += &format!("<circle cx='{from}' cy='{}' r='4' fill='#a40'/>", y - 4);
                svg += &text(from + 10, y, "note", label);
                continue;
            }
            let back = if from < to { -8 } else { 8 };
            let colour = if label.starts_with('(') { "#aaa" } else { "#26b" };
            let label = text((from + to) / 2, y - 6, "label", label);
            svg += &match detail.as_str() {
                "" => label,
                _ => format!("<g><title>{}</title>{label}</g>", escape_markup(detail)),
            };
            svg += &format!("<path d='M{from} {y}H{to}m0 0l{back} -3v6z' stroke='{colour}' fill='{colour}'/>\n");
        }
        svg + "</svg>\n"
    }
}

/// Escapes text for SVG and HTML.
pub(crate) fn escape_markup(text: &str) -> String {
    escaped(text, "&#")
}

/// Escapes ASCII punctuation as numeric entities starting with `prefix`. Drops U+FFFE and U+FFFF, which XML forbids
/// even when escaped.
fn escaped(text: &str, prefix: &str) -> String {
    let escape = |c: char| match c.is_ascii_punctuation() && !"_-.,()".contains(c) {
        true => format!("{prefix}{};", u32::from(c)),
        false => c.to_string(),
    };
    text.chars().filter(|c| !matches!(c, '\u{fffe}' | '\u{ffff}')).map(escape).collect()
}
