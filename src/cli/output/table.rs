//! Aligned tables that fit the terminal. On a narrow terminal, columns are omitted first, then cells are shortened.
//! Lines never wrap.

use std::time::Duration;

use comfy_table::{Cell, CellAlignment, Color, ContentArrangement, Row, Table, presets};
use mutirao_group::GroupStanding;
use mutirao_os::PROGRAM;
use mutirao_wire::text::one_line;
use mutirao_wire::time::age_text;
use mutirao_wire::{GroupRole, LoadField, NodeEntry, Permille, Status, status_words};

use crate::cli::member::workers;
use crate::cli::node::detail::{self, TableDetail};
use crate::cli::node::view::{ConsoleView, millis};

/// Available space and whether to use colours.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Viewport {
    /// Columns of the terminal.
    pub(crate) width: u16,
    /// Rows of the terminal.
    pub(crate) height: u16,
    /// Whether to colour statuses.
    pub(crate) colour: bool,
}

/// Columns and rows of the terminal; 80 and 24 if unknown.
pub(crate) fn terminal_size() -> (u16, u16) {
    terminal_size::terminal_size().map_or((80, 24), |(width, height)| (width.0, height.0))
}

/// The cell for a value that a peer has not reported.
pub(crate) const UNREPORTED: &str = "?";

/// One row of the peer table, in the order of [`TITLES`]. Cells that do not apply are empty.
pub(crate) type PeerRow = [String; 10];

pub(crate) const TITLES: [&str; 10] =
    ["NAME/ID", "ADDRESS", "ROLE", "STATUS", "SEEN", "RTT", "CPU", "PENDING", "SCORE", "LEARNT"];

/// The colour for healthy states. Unlike the 16 standard colours, those used here are readable on both white and black
/// backgrounds.
pub(crate) const HEALTHY: Color = Color::AnsiValue(28);
/// Colour for failures.
pub(crate) const BROKEN: Color = Color::AnsiValue(160);
/// Colour for unusual states.
pub(crate) const UNUSUAL: Color = Color::AnsiValue(130);
/// Colour for ended or departed items.
pub(crate) const ENDED: Color = Color::AnsiValue(243);

/// Returns the colour for the text of a cell.
type Colouring = fn(&str) -> Color;

/// The columns of a table.
pub(crate) struct TableColumns {
    pub(crate) titles: &'static [&'static str],
    /// The indexes of the numeric columns, which are right-aligned.
    pub(crate) numbers: &'static [usize],
    /// The indexes of the columns to drop on a narrow terminal, in the order that they are dropped.
    pub(crate) droppable: &'static [usize],
    /// Index of the coloured column, and its colours.
    pub(crate) coloured: Option<(usize, Colouring)>,
}

/// Columns of the peer table.
pub(crate) const PEERS: TableColumns = TableColumns {
    titles: &TITLES,
    numbers: &[4, 5, 6, 7, 8],
    droppable: &[9, 2, 8, 7, 5, 6, 4],
    coloured: Some((3, status_colour)),
};

/// Columns of the peer table of a node that only exchanges heartbeats.
const HEARTBEATS: TableColumns = TableColumns {
    titles: &["NAME/ID", "ADDRESS", "STATUS", "SEEN"],
    numbers: &[3],
    droppable: &[3],
    coloured: Some((2, status_colour)),
};

/// Builds a peer's table row. `since` is the age of the data, and is added to the last-seen time.
pub(crate) fn peer_row(entry: &NodeEntry, since: Duration) -> PeerRow {
    let load = entry.load.as_ref();
    let reported = |field, text: Option<String>| match entry.has_reported(field) {
        true => text.unwrap_or_default(),
        false => UNREPORTED.to_owned(),
    };
    [
        name_and_id(entry.name.as_deref(), entry.server_id.as_ref().map(|id| id.tag())),
        entry.address.to_string(),
        entry.role.map(|role| role_text(role.as_str(), entry.leads)).unwrap_or_default(),
        entry.status.as_str().to_owned(),
        entry.last_seen.map(|age| age_text(age + since)).unwrap_or_default(),
        entry.rtt.map(rtt_text).unwrap_or_default(),
        reported(LoadField::Cpu, load.map(|load| format!("{:.1} %", load.cpu.get() as f64 / 10.0))),
        reported(LoadField::Pending, load.map(|load| load.pending.to_string())),
        entry.score.map(|score| format!("{:.1}", score.0 as f64 / 1000.0)).unwrap_or_default(),
        entry.learnt.as_str().to_owned(),
    ]
}

/// Formats a name and short id as in `beta 2f1e0000`, omitting a part that is unknown or a duplicate.
pub(crate) fn name_and_id(name: Option<&str>, short: Option<&str>) -> String {
    match (name, short) {
        (Some(name), Some(short)) if name != short => format!("{name} {short}"),
        (name, short) => name.or(short).unwrap_or_default().to_owned(),
    }
}

/// Formats a role as `master` or `master, leads`.
pub(crate) fn role_text(role: &str, leads: bool) -> String {
    if leads { format!("{role}, leads") } else { role.to_owned() }
}

/// Formats a round-trip time, such as `0.42 ms` or `120 ms`.
pub(crate) fn rtt_text(rtt: Duration) -> String {
    let millis = millis(rtt);
    if millis < 100.0 { format!("{millis:.2} ms") } else { format!("{millis:.0} ms") }
}

/// The number of terminal rows kept free for log lines above the live table. It is enough for all the messages about
/// one loan.
const LOG_ROWS: u16 = 8;

/// The live table of a node, at its level of [`TableDetail`]. It has at most `viewport.height - 1` lines.
pub(crate) fn live(view: &ConsoleView, address: &str, viewport: Viewport) -> Vec<String> {
    let is_fixed = view.detail == TableDetail::Fixed;
    let viewport = if is_fixed || viewport.height < 2 * LOG_ROWS {
        viewport
    } else {
        Viewport { height: viewport.height - LOG_ROWS, ..viewport }
    };
    let mut notes = if is_fixed { Vec::new() } else { detail::reasons(view, address, viewport.width) };
    // The reasons and an empty line before them get at most a third of the terminal.
    notes.truncate(usize::from(viewport.height / 3).saturating_sub(1));
    let taken = if notes.is_empty() { 0 } else { notes.len() as u16 + 1 };
    let rest = Viewport { height: viewport.height - taken, ..viewport };
    let mut lines = match view.detail {
        TableDetail::Heartbeats => heartbeat_table(view, address, rest),
        TableDetail::Work | TableDetail::Fixed => full_table(view, address, rest),
    };
    if viewport.colour {
        // Bold text separates the table from the log above it.
        lines[0] = format!("\x1b[1m{}\x1b[0m", lines[0]);
    }
    if !is_fixed {
        notes.extend(detail::legend(view, &lines));
    }
    if !notes.is_empty() {
        lines.push(String::new());
        lines.extend(notes.iter().map(|note| fit(&one_line(note), viewport.width)));
    }
    // If the terminal is too short, cut off the bottom.
    lines.truncate(usize::from(viewport.height).saturating_sub(1).max(1));
    lines
}

/// Renders the minimal table: the node's identity and the status of its peers.
fn heartbeat_table(view: &ConsoleView, address: &str, viewport: Viewport) -> Vec<String> {
    let row = |entry| {
        let [name, address, _, status, seen, ..] = peer_row(entry, view.taken_at.elapsed());
        [name, address, status, seen]
    };
    let rows: Vec<[String; 4]> = view.nodes.iter().map(row).collect();
    // Reserve rows for the header, the titles and the cursor.
    let space = usize::from(viewport.height).saturating_sub(3);
    let table = if rows.is_empty() {
        no_peers(view, viewport)
    } else {
        truncated_grid(&HEARTBEATS, &rows, rows.len(), space, viewport)
    };
    [fit(&header(view, address), viewport.width)].into_iter().chain(table).collect()
}

/// Renders the full table: the node's identity, load and peers, and a master's workers.
fn full_table(view: &ConsoleView, address: &str, viewport: Viewport) -> Vec<String> {
    let since = view.taken_at.elapsed();
    let is_fixed = view.detail == TableDetail::Fixed;
    let mut lines = vec![fit(&header(view, address), viewport.width), load_text(view, viewport.width)];
    // Don't mark the Raft leader until a feature that needs consensus is used.
    let shows_leader = is_fixed || view.group.is_some();
    let row = |entry: &NodeEntry| peer_row(&NodeEntry { leads: entry.leads && shows_leader, ..entry.clone() }, since);
    let nodes: Vec<PeerRow> = view.nodes.iter().map(row).collect();
    let Some(farm) = &view.farm else {
        if nodes.is_empty() {
            let text = if view.condition.has_stopped { "stopped" } else { "looking for a master" };
            lines.push(fit(text, viewport.width));
            return lines;
        }
        // Reserve a row for the titles and one for the cursor.
        let space = usize::from(viewport.height).saturating_sub(lines.len() + 2);
        lines.extend(truncated_grid(&PEERS, &nodes, nodes.len(), space, viewport));
        return lines;
    };
    let owners = if is_fixed { &[] } else { &view.nodes[..] };
    let workers: Vec<_> = farm.workers.iter().map(|worker| workers::live_row(worker, owners, since)).collect();
    let count = workers.len().max(usize::try_from(farm.local + farm.borrowed).unwrap_or(usize::MAX));
    // Also reserve rows for the worker table's headings and an empty line before them. If not everything fits, the
    // peers and the workers may each use at least half of the space.
    let space = usize::from(viewport.height).saturating_sub(lines.len() + 4);
    let for_workers = count.max(1).min((space / 2).max(space.saturating_sub(nodes.len().max(1))));
    if nodes.is_empty() {
        lines.extend(no_peers(view, viewport));
    } else {
        lines.extend(truncated_grid(&PEERS, &nodes, nodes.len(), space - for_workers, viewport));
    }
    if !workers.is_empty() {
        lines.push(String::new());
        lines.extend(truncated_grid(&workers::LIVE, &workers, count, for_workers, viewport));
    } else if is_fixed || (view.load.load.pending > 0 && farm.lent == 0) {
        lines.push(String::new());
        let wildcard_port = address.strip_prefix("0.0.0.0:").or(address.strip_prefix("[::]:"));
        let address = wildcard_port.map_or_else(|| address.to_owned(), |port| format!("127.0.0.1:{port}"));
        lines.push(fit(&format!("no workers yet: start one with {PROGRAM} worker --master {address}"), viewport.width));
    }
    lines
}

/// Renders the header and at most `space` more lines. If not all `count` rows fit, the last line says how many are
/// omitted.
fn truncated_grid(
    columns: &TableColumns,
    rows: &[impl AsRef<[String]>],
    count: usize,
    space: usize,
    viewport: Viewport,
) -> Vec<String> {
    let shown = if count <= space { rows.len() } else { rows.len().min(space.saturating_sub(1).max(1)) };
    let mut lines = grid(columns, &rows[..shown], viewport);
    if shown < count {
        lines.push(fit(&format!("… and {} more", count - shown), viewport.width));
    }
    lines
}

/// The header line, such as `alpha ab12cd34 127.0.0.1:9101 leads at term 4`.
fn header(view: &ConsoleView, address: &str) -> String {
    let who = name_and_id(Some(&view.identity.name), Some(view.identity.server_id.short()));
    // Several peers claim to lead if they are in different groups, or for a moment after an election.
    let leaders: Vec<&NodeEntry> = view.nodes.iter().filter(|node| node.leads && !node.is_second_address()).collect();
    let leader = if leaders.len() == 1 && view.detail != TableDetail::Fixed { leaders.first() } else { None };
    let Some(group) = view.group else { return format!("{who}  {address}") };
    let role = group_text(group, leader.and_then(|it| it.name.as_deref()));
    let lost = view.condition.missing_voters.as_ref().map(|names| match names.is_empty() {
        true => "no majority".to_owned(),
        false => format!("no majority without {}", names.join(", ")),
    });
    let group = match (lost, view.detail) {
        (Some(lost), TableDetail::Fixed) => format!("{role}; {lost}"),
        (Some(lost), _) => lost,
        (None, TableDetail::Heartbeats | TableDetail::Work) if group.role == GroupRole::Candidate => {
            format!("no leader: election at term {}", group.term)
        }
        (None, _) => role,
    };
    format!("{who}  {address}  {group}")
}

/// Describes the node's role in its group, such as `leads at term 4`.
fn group_text(group: GroupStanding, leader: Option<&str>) -> String {
    let does = match group.role {
        GroupRole::Leader => "leads",
        GroupRole::Follower => &leader.map_or_else(|| "follows".to_owned(), |name| format!("follows {name}")),
        GroupRole::Candidate => "stands",
        GroupRole::Learner => "learns",
        GroupRole::None => return "no group".to_owned(),
    };
    format!("{does} at term {}", group.term)
}

/// Formats the node's load. The most important values come first, because a narrow terminal drops the last ones.
fn load_text(view: &ConsoleView, width: u16) -> String {
    let own = &view.load;
    let mut parts = vec![format!("running {}", own.load.running)];
    if let Some(farm) = &view.farm {
        parts.insert(0, format!("pending {}", own.load.pending));
        let guests = if farm.borrowed > 0 { format!(" ({} borrowed)", farm.borrowed) } else { String::new() };
        parts.push(format!("workers {}{guests}", farm.local + farm.borrowed));
        if farm.lent > 0 {
            parts.push(format!("lent {}", farm.lent));
        }
    }
    if own.load.saturated {
        parts.push("SATURATED".to_owned());
    }
    if own.hot {
        parts.push("HOT".to_owned());
    }
    if view.farm.is_some() {
        parts.push(format!("capacity {}", own.capacity));
    }
    let percent = |share: Permille| share.get() as f64 / 10.0;
    parts.push(format!("CPU {:.1} %", percent(own.load.cpu)));
    parts.push(format!("memory {:.1} %", percent(own.load.memory)));
    while parts.len() > 1 && parts.join("  ").len() > usize::from(width) {
        parts.pop();
    }
    fit(&parts.join("  "), width)
}

/// The message shown instead of an empty peer table.
fn no_peers(view: &ConsoleView, viewport: Viewport) -> Vec<String> {
    let text = match view.condition.duplicate_ids.first() {
        Some(address) => format!("no peers: {address} is this node itself, or runs on a copy of its state"),
        None => "no peers: name one with --peer HOST:PORT".to_owned(),
    };
    vec![fit(&text, viewport.width)]
}

/// Formats a table no wider than the viewport. Each row needs a cell for each title.
pub(crate) fn grid(table: &TableColumns, rows: &[impl AsRef<[String]>], viewport: Viewport) -> Vec<String> {
    grid_with_optional(table, &[], rows, viewport)
}

/// Like [`grid`]. `optional` has the titles of the columns that may be left out, and whether each is shown.
pub(crate) fn grid_with_optional(
    table: &TableColumns,
    optional: &[(&str, bool)],
    rows: &[impl AsRef<[String]>],
    viewport: Viewport,
) -> Vec<String> {
    let is_shown = |column: &usize| !optional.contains(&(table.titles[*column], false));
    let mut columns: Vec<usize> = (0..table.titles.len()).filter(is_shown).collect();
    let mut dispensable = table.droppable.iter();
    loop {
        let mut table = build(table, rows, &columns, viewport);
        let widths = table.column_max_content_widths();
        let needed: usize = widths.iter().map(|width| usize::from(*width) + GAP).sum();
        if needed <= usize::from(viewport.width) + GAP {
            return table.lines().collect();
        }
        match dispensable.next() {
            Some(column) => columns.retain(|kept| kept != column),
            None => {
                table.set_width(viewport.width.max(MIN_WIDTH)).set_content_arrangement(ContentArrangement::Dynamic);
                return table.lines().collect();
            }
        }
    }
}

/// Number of spaces between two columns.
const GAP: usize = 2;

/// Narrowest table: below this width, cells cannot hold a single character.
const MIN_WIDTH: u16 = 16;

/// A column's heading. A terminal shows the term used in the manual. Piped output keeps the original title, because
/// scripts depend on it.
fn heading(title: &str, viewport: Viewport) -> String {
    match title {
        _ if viewport.width == u16::MAX => title,
        "FARM" => "MASTER",
        "FENCE" => "FENCING TOKEN",
        "HAS" => "RESOURCES",
        "OK" => return status_words::label(title, true).to_uppercase(),
        _ => title,
    }
    .to_owned()
}

fn build(definition: &TableColumns, rows: &[impl AsRef<[String]>], columns: &[usize], viewport: Viewport) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table.set_truncation_indicator("…");
    table.force_no_tty();
    if viewport.colour {
        table.enforce_styling();
    }
    let mut titles = Row::from(
        columns.iter().map(|column| Cell::new(heading(definition.titles[*column], viewport))).collect::<Vec<_>>(),
    );
    titles.max_height(1);
    table.set_header(titles);
    for row in rows {
        let cells = columns.iter().map(|column| {
            let text = one_line(&row.as_ref()[*column]);
            let cell = Cell::new(&text);
            match definition.coloured {
                Some((coloured, colour)) if viewport.colour && coloured == *column => cell.fg(colour(&text)),
                _ => cell,
            }
        });
        let mut line = Row::from(cells.collect::<Vec<_>>());
        line.max_height(1);
        table.add_row(line);
    }
    for (at, column) in columns.iter().enumerate() {
        let padded = table.column_mut(at).expect("every column has a title");
        padded.set_padding((0, if at + 1 == columns.len() { 0 } else { GAP as u16 }));
        if definition.numbers.contains(column) {
            padded.set_cell_alignment(CellAlignment::Right);
        }
    }
    table
}

/// The colour of a node's status.
pub(crate) fn status_colour(status: &str) -> Color {
    match Status::parse(status) {
        Some(Status::Alive) => HEALTHY,
        Some(Status::Timeout) => BROKEN,
        Some(Status::Left) => ENDED,
        Some(Status::Unknown) | None => UNUSUAL,
    }
}

/// Truncates `text` to `width` characters, ending it with an ellipsis.
pub(crate) fn fit(text: &str, width: u16) -> String {
    let width = usize::from(width);
    match text.char_indices().nth(width) {
        None => text.to_owned(),
        Some(_) if width == 0 => String::new(),
        Some(_) => text.chars().take(width - 1).chain(['…']).collect(),
    }
}

#[cfg(test)]
mod tests {
    use mutirao_state_machine::FarmView;
    use mutirao_wire::{Event, EventKind, ServerId, ServiceName, WorkerState, WorkerView};

    use super::*;
    use crate::cli::node::view::tests::{entry, view};

    const VIEWPORT: Viewport = Viewport { width: 120, height: 24, colour: false };

    fn many(count: usize) -> ConsoleView {
        let peer = |n: usize| {
            entry(&format!("2f1e{n:04}-0000-4000-8000-000000000000"), &format!("host-{n}.lab:9102"), Status::Alive)
        };
        view((0..count).map(peer).collect())
    }

    fn with_workers(view: ConsoleView, count: u64) -> ConsoleView {
        let worker = |nth: u64| WorkerView {
            other_protocol: None,
            worker: ServerId::new(format!("77aa{nth:04}-0000-4000-8000-000000000000")).unwrap(),
            name: format!("w{nth}"),
            status: WorkerState::Busy,
            native: true,
            owner: None,
            slots: 2,
            running: 1,
            done: 12,
            failed: 0,
            services: vec![ServiceName::new("sleep").unwrap()],
            last_seen: Duration::from_millis(300),
            reason: String::new(),
            resources: None,
            facts: Box::default(),
        };
        let farm = FarmView { local: count, workers: (0..count).map(worker).collect(), ..FarmView::default() };
        ConsoleView { farm: Some(farm), ..view }
    }

    #[test]
    fn the_table_shows_names_addresses_and_statuses() {
        let lines = live(&many(1), "127.0.0.1:9101", VIEWPORT);
        assert_eq!(lines[0], "alpha ab12cd34  127.0.0.1:9101  follows at term 4");
        assert_eq!(lines[1], "pending 7  running 0  workers 0  capacity 100  CPU 12.3 %  memory 0.0 %");
        let words = |line: &str| line.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        assert_eq!(words(&lines[2]), TITLES);
        assert_eq!(
            words(&lines[3]).join(" "),
            "beta 2f1e0000 host-0.lab:9102 master ALIVE 1.5 s 0.42 ms 0.0 % 0 0.1 configured"
        );
        let mut leader = many(1);
        leader.nodes[0].leads = true;
        assert!(live(&leader, "x", VIEWPORT)[3].contains("master, leads"));
    }

    #[test]
    fn a_value_that_the_peer_has_not_reported_is_a_question_mark() {
        let mut view = ConsoleView { detail: TableDetail::Work, ..many(1) };
        view.nodes[0].unreported = vec![LoadField::Cpu];
        let [.., cpu, pending, _, _] = peer_row(&view.nodes[0], Duration::ZERO);
        assert_eq!([cpu, pending], ["?", "0"]);
        assert!(live(&view, "x", VIEWPORT).iter().any(|line| line.starts_with("?: ")));
    }

    /// Renders the live table at the level of detail that a newly started node would choose, with whitespace collapsed.
    fn adapted(view: ConsoleView) -> Vec<String> {
        let view = ConsoleView { detail: TableDetail::Heartbeats.updated(&view), ..view };
        live(&view, "h:1", VIEWPORT).iter().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect()
    }

    /// A node with high CPU load but no work, whose only peer leads an unused group.
    fn idle() -> ConsoleView {
        let mut view = ConsoleView { group: None, ..many(1) };
        view.load.load.pending = 0;
        view.load.hot = true;
        view.nodes[0].leads = true;
        view
    }

    #[test]
    fn without_work_the_table_shows_only_peer_statuses_and_reasons() {
        let mut view = idle();
        view.nodes.push(entry("lab:9103", "lab:9103", Status::Unknown));
        view.nodes[1].reason = "has never answered; lab:9103: connection refused".to_owned();
        view.nodes[0].last_seen = None;
        let expected = [
            "alpha ab12cd34 h:1",
            "NAME/ID ADDRESS STATUS SEEN",
            "beta 2f1e0000 host-0.lab:9102 ALIVE",
            "lab:9103 UNKNOWN",
            "",
            "lab:9103: has never answered; connection refused",
        ];
        assert_eq!(adapted(view.clone()), expected);
        assert_eq!(detail::reasons(&view, "x", 40), ["lab:9103: has never answered;", "  connection refused"]);
    }

    #[test]
    fn with_work_the_table_gains_columns_and_a_legend() {
        let text = adapted(with_workers(idle(), 1)).join("\n");
        assert!(["\nHOT: ", "\nSCORE: ", "\nLEARNT: ", "\nw0"].iter().all(|it| text.contains(it)), "{text}");
        assert!(!text.contains("leads"), "{text}");
        let text = adapted(ConsoleView { group: many(0).group, ..with_workers(idle(), 1) }).join("\n");
        assert!(text.contains("master, leads") && text.contains("\nleads: "), "{text}");
    }

    #[test]
    fn a_worker_is_suggested_only_when_jobs_wait() {
        let mut view = idle();
        view.nodes[0].load.as_mut().unwrap().workers = 1;
        let text = adapted(view.clone()).join("\n");
        assert!(text.contains("PENDING") && !text.contains("no workers"), "{text}");
        view.load.load.pending = 1;
        assert!(adapted(view).join("\n").contains("no workers yet"));
    }

    #[test]
    fn notes_never_make_the_table_higher_or_wider_than_the_terminal() {
        let mut view = with_workers(many(9), 9);
        view.nodes.iter_mut().for_each(|entry| entry.status = Status::Timeout);
        for detail in [TableDetail::Heartbeats, TableDetail::Work] {
            for height in 2..40 {
                let lines =
                    live(&ConsoleView { detail, ..view.clone() }, "x", Viewport { width: 20, height, colour: false });
                assert!(lines.len() < usize::from(height), "{lines:#?}");
                assert!(lines.iter().all(|line| line.chars().count() <= 20), "{lines:#?}");
            }
        }
    }

    #[test]
    fn ids_with_a_common_prefix_stay_distinguishable() {
        let peers = ["Worker_B1", "Worker_B2"].map(|id| entry(id, "lab:9102", Status::Alive)).to_vec();
        let lines = live(&view(peers), "127.0.0.1:9101", Viewport { width: 60, ..VIEWPORT });
        assert!(lines[3].contains("Worker_B1") && lines[4].contains("Worker_B2"), "{lines:#?}");
    }

    #[test]
    fn no_line_is_wider_than_the_terminal_and_none_is_split() {
        for width in 16..140 {
            let lines = live(&with_workers(many(3), 2), "127.0.0.1:9101", Viewport { width, ..VIEWPORT });
            assert_eq!(lines.len(), 10, "at {width}: {lines:#?}");
            for line in &lines {
                assert!(line.chars().count() <= usize::from(width), "at {width}: {line:?}");
            }
        }
    }

    #[test]
    fn a_narrow_terminal_keeps_name_address_and_status() {
        let lines = live(&many(1), "127.0.0.1:9101", Viewport { width: 60, ..VIEWPORT });
        for kept in ["NAME/ID", "ADDRESS", "STATUS", "SEEN"] {
            assert!(lines[2].contains(kept), "{kept}: {}", lines[2]);
        }
        assert!(!lines[2].contains("LEARNT"));
    }

    #[test]
    fn workers_are_listed_below_the_peers_and_counted_by_owner() {
        let mut view = with_workers(many(1), 3);
        if let Some(farm) = &mut view.farm {
            farm.local = 2;
            farm.borrowed = 1;
            farm.lent = 4;
        }
        view.load.load.saturated = true;
        let lines = live(&view, "x", Viewport { width: 80, ..VIEWPORT });
        assert_eq!(lines[1], "pending 7  running 0  workers 3 (1 borrowed)  lent 4  SATURATED  capacity 100");
        assert!(lines[4].is_empty() && lines[5].starts_with("WORKER"), "{lines:#?}");
        assert!(lines[6].starts_with("w0") && lines[6].contains("BUSY") && lines[6].contains("1/2"), "{lines:#?}");
        assert_eq!(lines.len(), 9);
        let worker = ConsoleView { farm: None, ..view };
        assert_eq!(live(&worker, "x", VIEWPORT).len(), 4, "a worker has none, and misses none");
        assert!(live(&many(1), "h:1", VIEWPORT)[5].contains("node worker --master h:1"));
    }

    #[test]
    fn a_short_terminal_shows_how_many_peers_and_workers_are_omitted() {
        let left_out = |nodes, workers, height| {
            let lines = live(&with_workers(many(nodes), workers), "x", Viewport { height, ..VIEWPORT });
            assert!(lines.len() < usize::from(height), "{lines:#?}");
            lines.into_iter().filter_map(|line| line.strip_prefix("… and ").map(str::to_owned)).collect::<Vec<_>>()
        };
        assert_eq!(left_out(50, 50, 16), ["46 more", "46 more"]);
        assert_eq!(left_out(50, 2, 16), ["43 more"]);
        assert_eq!(left_out(2, 50, 16), ["43 more"]);
        assert_eq!(left_out(5, 5, 16), [""; 0], "just enough room");
        (1..16).for_each(|height| drop(left_out(9, 9, height.max(2))));
    }

    #[test]
    fn colours_come_only_when_wanted() {
        let has_colour = |colour| live(&many(1), "x", Viewport { colour, ..VIEWPORT }).concat().contains('\u{1b}');
        assert!(has_colour(true) && !has_colour(false));
    }

    #[test]
    fn without_peers_the_table_says_how_to_get_one() {
        assert!(live(&many(0), "x", VIEWPORT)[2].contains("--peer HOST:PORT"));
    }

    #[test]
    fn an_empty_table_asks_for_no_option_that_was_given() {
        let mut clone = many(0);
        clone.condition.duplicate_ids = vec!["127.0.0.1:9102".parse().unwrap()];
        assert!(
            live(&clone, "x", VIEWPORT)[2]
                .starts_with("no peers: 127.0.0.1:9102 is this node itself, or runs on a copy")
        );
        let mut worker = ConsoleView { farm: None, ..many(0) };
        assert_eq!(live(&worker, "x", VIEWPORT)[2], "looking for a master");
        worker.condition.on_event(&event(EventKind::Stopping));
        assert_eq!(live(&worker, "x", VIEWPORT)[2], "stopped");
    }

    fn event(kind: EventKind) -> Event {
        Event {
            seq: 1,
            kind,
            server_id: None,
            address: None,
            detail: String::new(),
            job_id: None,
            loan_id: None,
            facts: Box::default(),
            service: None,
            worker_name: None,
        }
    }

    #[test]
    fn the_header_names_the_missing_voters_until_the_majority_is_back() {
        let mut view = ConsoleView { group: Some(GroupStanding { role: GroupRole::Candidate, term: 5 }), ..idle() };
        let facts = mutirao_wire::facts::Facts { missing: vec!["beta".to_owned()], ..Default::default() };
        view.condition.on_event(&Event { facts: Box::new(facts), ..event(EventKind::QuorumLost) });
        let lines = adapted(view.clone());
        assert_eq!(lines[0], "alpha ab12cd34 h:1 no majority without beta");
        assert!(lines.iter().any(|line| line.starts_with("no majority: ")), "{lines:#?}");
        assert!(live(&view, "x", VIEWPORT)[0].ends_with("stands at term 5; no majority without beta"));
        view.condition.on_event(&event(EventKind::QuorumBack));
        assert_eq!(adapted(view)[0], "alpha ab12cd34 h:1 no leader: election at term 5");
    }

    #[test]
    fn the_owner_of_a_borrowed_worker_is_shown_by_name() {
        let mut view = with_workers(idle(), 1);
        view.farm.as_mut().unwrap().workers[0].owner = Some(view.nodes[0].key.clone());
        assert!(adapted(view).iter().any(|line| line.starts_with("w0 ") && line.ends_with(" beta")));
    }

    #[test]
    fn bytes_have_the_unit_that_suits_them() {
        let texts = [0, 1023, 1024, 12_800, 1 << 30, u64::MAX].map(mutirao_wire::text::bytes_text);
        assert_eq!(texts, ["0 B", "1023 B", "1.0 KiB", "12.5 KiB", "1.0 GiB", "16777216.0 TiB"]);
    }
}
