//! The screen of `mutirao top`: scrolling panes, or the explanation of one row. All text goes through
//! [`TopView::sanitise`].

use std::time::Instant;

use mutirao_dashboard::{ClusterState, ClusterTotals, MasterOverview};
use mutirao_os::PROGRAM;
use mutirao_wire::text::one_line;
use ratatui::Frame;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::style::{Color, Stylize};
use ratatui::text::Line;
use ratatui::widgets::{Paragraph, Wrap};

use super::rows::{ATTENTION, EVENTS, FARMS, PANES, PaneRow, RowSource, TITLES, WORK, age};

/// Seconds without an answer after which the node counts as lost.
const LOST_AFTER_SECS: u64 = 4;

/// The width reserved for a master's numbers and state. Names may use the rest.
const FIGURES_WIDTH: usize = 64;

/// The heading of the pane that lists problems, when there is no space to show their suggested fixes.
const REMEDIES: &str = "(Shift-Tab, then Enter shows the remedy)";

/// The action that the caller must take after a key press.
#[derive(Debug, PartialEq)]
pub(super) enum KeyAction {
    Quit,
    /// Fetch these URLs repeatedly, and store the resulting explanation in [`TopView::answer`].
    Ask(Vec<String>),
    StopAsking,
}

#[derive(Default)]
struct Pane {
    rows: Vec<PaneRow>,
    selected: usize,
    /// The first visible row, and how many are visible.
    top: usize,
    height: usize,
}

#[derive(Default)]
pub(super) struct TopView {
    colour: bool,
    unicode: bool,
    source: RowSource,
    /// When the last state update arrived.
    pub(super) last_update: Option<Instant>,
    /// The error of the last poll, if it failed.
    pub(super) failure: Option<String>,
    panes: [Pane; PANES],
    focus: usize,
    /// Whether the user is typing a filter.
    typing: bool,
    /// The key of the row being explained and the explanation's scroll offset, while an explanation is open.
    explained: Option<((String, String), u16)>,
    pub(super) answer: Vec<String>,
}

impl TopView {
    pub(super) fn new(address: String, colour: bool, unicode: bool) -> TopView {
        TopView {
            source: RowSource { address, ..RowSource::default() },
            colour,
            unicode,
            focus: FARMS,
            ..TopView::default()
        }
    }

    pub(super) fn update(&mut self, state: ClusterState, now: Instant) {
        self.source.state = state;
        self.last_update = Some(now);
        self.failure = None;
    }

    pub(super) fn press(&mut self, key: KeyEvent) -> Option<KeyAction> {
        let pane = &mut self.panes[self.focus];
        let RowSource { filter, toggled, routine, .. } = &mut self.source;
        let row = pane.rows.get(pane.selected);
        let last = pane.rows.len().saturating_sub(1);
        match (key.code, &mut self.explained) {
            (code, _) if key.modifiers == KeyModifiers::CONTROL => return code.is_char('c').then_some(KeyAction::Quit),
            (KeyCode::Char(letter), _) if self.typing => filter.push(letter),
            (KeyCode::Backspace, _) if self.typing => _ = filter.pop(),
            (KeyCode::Enter, _) if self.typing => self.typing = false,
            (KeyCode::Char('q'), _) => return Some(KeyAction::Quit),
            (KeyCode::Down | KeyCode::Char('j'), Some((_, scroll))) => *scroll = 999.min(*scroll + 1),
            (KeyCode::Up | KeyCode::Char('k'), Some((_, scroll))) => *scroll = scroll.saturating_sub(1),
            (_, Some(_)) => return self.explained.take().map(|_| KeyAction::StopAsking),
            (KeyCode::Enter, _) => {
                self.explained = Some((row?.key.clone(), 0));
                let asks = !row?.why.is_empty();
                self.answer = vec![if asks { "asking...".to_owned() } else { row?.detail.clone() }];
                return if asks { Some(KeyAction::Ask(row?.why.clone())) } else { None };
            }
            (KeyCode::Char('/') | KeyCode::Esc, _) => (*filter, self.typing) = (String::new(), !key.code.is_esc()),
            (KeyCode::Char('f'), _) => row?.name.trim().clone_into(filter),
            (KeyCode::Char(' '), _) => {
                if !toggled.remove(&row?.key.0) {
                    toggled.insert(row?.key.0.clone());
                }
                pane.top = pane.selected;
            }
            (KeyCode::Char('a'), _) => *routine = !*routine,
            (KeyCode::Tab, _) => self.move_focus(1),
            (KeyCode::BackTab, _) => self.move_focus(PANES - 1),
            (KeyCode::Down | KeyCode::Char('j'), _) => pane.selected = last.min(pane.selected + 1),
            (KeyCode::Up | KeyCode::Char('k'), _) => pane.selected = pane.selected.saturating_sub(1),
            (KeyCode::PageDown, _) => pane.selected = last.min(pane.selected + pane.height),
            (KeyCode::PageUp, _) => pane.selected = pane.selected.saturating_sub(pane.height),
            (KeyCode::Home, _) => pane.selected = 0,
            (KeyCode::End, _) => pane.selected = last,
            _ => {}
        }
        None
    }

    /// Moves the focus by `step` panes, skipping hidden ones.
    fn move_focus(&mut self, step: usize) {
        self.focus = (self.focus + step) % PANES;
        if !is_shown(self.focus, &self.panes[self.focus].rows) {
            self.move_focus(step);
        }
    }

    pub(super) fn draw(&mut self, frame: &mut Frame<'_>, now: Instant) {
        let silent = self.last_update.map_or(0, |last_update| now.duration_since(last_update).as_secs());
        self.source.lost = self.failure.is_some() || silent >= LOST_AFTER_SECS;
        let [head, body, foot] = Layout::vertical([Length(2), Fill(1), Length(1)]).areas(frame.area());
        let colour = if self.source.lost { Color::Red } else { Color::Reset };
        let [title, below] = self.head(silent).map(|text| self.line(&self.truncate_to(&text, head), colour));
        frame.render_widget(Paragraph::new(vec![title.bold(), below]), head);
        let keys = match self.source.filter.as_str() {
            _ if self.explained.is_some() => "q quit  Up/Down scroll  Esc back".to_owned(),
            "" if !self.typing => "q quit  Tab pane  Enter why  Space fold  / filter  f this name  a all events".into(),
            filter if self.typing => format!("filter: {filter}_  Enter keep  Esc clear"),
            filter => format!("filter: {filter}  Esc clear  q quit  Tab pane  Enter why"),
        };
        frame.render_widget(self.line(&self.truncate_to(&keys, foot), Color::Reset), foot);
        let ClusterState { masters, workers, attention, .. } = &self.source.state;
        let space = usize::from(body.height);
        let gpus: usize = workers.values().map(|worker| worker.gpus.len()).sum();
        let farms_fit = masters.len() + workers.len() + gpus + attention.len() * 2 <= space * 2 / 3;
        let rows = self.source.rows(farms_fit, attention.len() * 2 <= space / 3);
        if !is_shown(self.focus, &rows[self.focus]) {
            self.focus = FARMS;
        }
        let Some((key, scroll)) = &self.explained else { return self.draw_panes(frame, body, rows) };
        let row = rows[self.focus].iter().find(|row| row.key == *key);
        let row = row.map_or("no longer listed".to_owned(), |row| format!("{}  {}", row.name, row.text.trim()));
        let mut lines = vec![Line::default(), self.line(&row, Color::Reset).bold(), Line::default()];
        lines.extend(self.answer.iter().map(|text| self.line(text, Color::Reset)));
        frame.render_widget(Paragraph::new(lines).wrap(Wrap { trim: true }).scroll((*scroll, 0)), body);
    }

    fn draw_panes(&mut self, frame: &mut Frame<'_>, area: Rect, rows: [Vec<PaneRow>; PANES]) {
        let space = usize::from(area.height);
        let width = self.name_width(&rows).min(usize::from(area.width).saturating_sub(FIGURES_WIDTH).max(8));
        // Each pane first gets up to a seventh of the height. The rest goes to the attention pane (up to half of the
        // height), then to the focused pane, then to the others.
        let needs: [usize; PANES] = std::array::from_fn(|nth| rows[nth].len() + usize::from(is_shown(nth, &rows[nth])));
        let mut heights = needs.map(|need| need.min(space / 7));
        let claims =
            [(ATTENTION, space / 2), (self.focus, space)].into_iter().chain((0..PANES).map(|nth| (nth, space)));
        for (nth, limit) in claims {
            heights[nth] = needs[nth].min(limit).min(heights[nth] + space - heights.iter().sum::<usize>());
        }
        let areas: [Rect; PANES] = Layout::vertical(heights.map(|height| Length(height as u16))).areas(area);
        for (nth, rows) in rows.into_iter().enumerate() {
            self.panes[nth].fill(rows, heights[nth].saturating_sub(1));
            let Pane { rows, selected, top, height } = &self.panes[nth];
            let (title, heads) = TITLES[nth];
            let title = if nth == FARMS { "MASTERS" } else { title };
            let hint =
                if nth == ATTENTION && rows.len() == self.source.state.attention.len() { REMEDIES } else { heads };
            let mut title = format!(" {title:width$} {hint}");
            title.extend((rows.len() > *height).then(|| format!("  ({}-{} of {})", top + 1, top + height, rows.len())));
            let mut lines = vec![Line::from(format!("{title:0$}", usize::from(area.width))).reversed()];
            for (at, row) in rows.iter().enumerate().skip(*top).take(*height) {
                let mark = if (nth, at) == (self.focus, *selected) { '>' } else { ' ' };
                let line = self.line(&self.truncate_to(&format!("{mark}{}", self.row(row, width)), area), row.colour);
                lines.push(if mark == '>' { line.bold() } else { line });
            }
            frame.render_widget(Paragraph::new(lines), areas[nth]);
        }
    }

    /// One frame as plain text, with all workers and the latest events.
    pub(super) fn text(&mut self, state: ClusterState) -> String {
        self.update(state, Instant::now());
        let mut rows = self.source.rows(true, true);
        rows[EVENTS].truncate(20);
        let mut lines = self.head(0).to_vec();
        let width = self.name_width(&rows);
        for (nth, rows) in rows.iter().enumerate().filter(|(nth, rows)| is_shown(*nth, rows)) {
            let (title, heads) = TITLES[nth];
            lines.push(format!("\n{title:width$} {heads}").trim_end().to_owned());
            lines.extend(rows.iter().map(|row| self.row(row, width)));
        }
        lines.join("\n")
    }

    fn head(&self, silent: u64) -> [String; 2] {
        let RowSource { address, state, .. } = &self.source;
        if self.last_update.is_none() {
            return [format!("{address}  waiting for its first answer"), String::new()];
        }
        if self.source.lost {
            let why = self.failure.as_deref().unwrap_or("the node does not answer");
            let is_other = |(key, it): &(&String, &MasterOverview)| **key != state.viewer && it.native && it.is_alive();
            let other = state.masters.iter().find(is_other);
            let below = other.map_or(why.to_owned(), |(_, it)| format!("try `{PROGRAM} top {}`; {why}", it.address));
            return [format!("{address} is LOST; this data is {} old; trying again", age(silent)), below];
        }
        let ClusterTotals { alive, workers, lent, waiting, running } = ClusterTotals::of(state);
        let mut title =
            format!("{address}  masters: {alive} of {} ALIVE  workers: {workers}, {lent} lent", state.masters.len());
        title.extend(waiting.map(|jobs| format!("  {jobs} wait")));
        title.extend(running.map(|jobs| format!(", {jobs} run")));
        [title, self.source.throughput(self.unicode)]
    }

    fn name_width(&self, rows: &[Vec<PaneRow>; PANES]) -> usize {
        rows.iter().flatten().map(|row| Line::from(self.sanitise(&row.name)).width()).max().unwrap_or(0).clamp(6, 80)
    }

    /// Formats a row. A name wider than `width` is shortened in the middle, because names often differ only at the end.
    fn row(&self, row: &PaneRow, width: usize) -> String {
        if row.name.is_empty() {
            return self.sanitise(&row.text);
        }
        let mut name = self.sanitise(&row.name);
        let letters = name.chars().collect::<Vec<_>>();
        let mut half = width / 2;
        while Line::from(name.as_str()).width() > width {
            half = half.min(letters.len() / 2).saturating_sub(1);
            name = letters[..half].iter().chain(&['.', '.']).chain(&letters[letters.len() - half..]).collect();
        }
        format!("{name}{} {}", " ".repeat(width - Line::from(name.as_str()).width()), self.sanitise(&row.text))
    }

    /// Truncates text to the width of `area`, ending it with an ellipsis.
    fn truncate_to(&self, text: &str, area: Rect) -> String {
        let mut text = self.sanitise(text);
        let space = usize::from(area.width);
        let width = |text: &str| Line::from(text).width();
        if width(&text) <= space {
            return text;
        }
        let ellipsis = if self.unicode { "…" } else { "..." };
        while width(&text) + width(ellipsis) > space && text.pop().is_some() {}
        text + ellipsis
    }

    fn line(&self, text: &str, colour: Color) -> Line<'static> {
        Line::from(self.sanitise(text)).fg(if self.colour { colour } else { Color::Reset })
    }

    /// Escapes control characters, and replaces those that the terminal cannot show.
    fn sanitise(&self, text: &str) -> String {
        one_line(text).replace(|letter: char| !self.unicode && !letter.is_ascii(), "?")
    }
}

/// Whether a pane is shown. The attention and work panes, which are empty in most clusters, are hidden while empty.
fn is_shown(pane: usize, rows: &[PaneRow]) -> bool {
    !rows.is_empty() || !matches!(pane, ATTENTION | WORK)
}

impl Pane {
    /// Replaces the rows. The selection follows its row, or else that row's master. A selection at the top stays there,
    /// to show new events.
    fn fill(&mut self, rows: Vec<PaneRow>, height: usize) {
        let old = self.rows.get(self.selected).filter(|_| self.selected > 0);
        let master = |old: &PaneRow| rows.iter().position(|row| row.key.0 == old.key.0);
        let selected = old.and_then(|old| rows.iter().position(|row| row.key == old.key).or(master(old))).unwrap_or(0);
        let top = self.top.min(rows.len().saturating_sub(height)).max((selected + 1).saturating_sub(height));
        *self = Pane { rows, selected, top: top.min(selected), height };
    }
}
