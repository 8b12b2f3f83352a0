//! The screen of `node top`: three panes that scroll, or the reasons for one row. All text passes [`View::safe`].

use std::time::Instant;

use mutirao_board::State;
use mutirao_wire::text::one_line;
use ratatui::Frame;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::style::{Color, Stylize};
use ratatui::text::Line;
use ratatui::widgets::{Paragraph, Wrap};

use super::rows::{Row, Source, TITLES, age};

/// Seconds without an answer after which the node counts as lost.
const LOST_AFTER: u64 = 4;

/// Columns that the figures and the state of a master need. Names may take the rest.
const FIGURES: usize = 64;

/// What a key asks of the caller.
#[derive(Debug, PartialEq)]
pub(super) enum Action {
    Quit,
    /// Keep [`View::answer`] up to date from these HTTP targets.
    Ask(Vec<String>),
    StopAsking,
}

#[derive(Default)]
struct Pane {
    rows: Vec<Row>,
    selected: usize,
    /// The first visible row, and how many are visible.
    top: usize,
    height: usize,
}

#[derive(Default)]
pub(super) struct View {
    address: String,
    colour: bool,
    unicode: bool,
    source: Source,
    /// When the state arrived.
    pub(super) heard: Option<Instant>,
    /// Why no state has arrived since.
    pub(super) failure: Option<String>,
    panes: [Pane; 3],
    focus: usize,
    /// Whether keys go into the filter.
    typing: bool,
    /// While the selected row is explained: its key, and how far the explanation is scrolled.
    explained: Option<((String, String), u16)>,
    pub(super) answer: Vec<String>,
}

impl View {
    pub(super) fn new(address: String, colour: bool, unicode: bool) -> View {
        View { address, colour, unicode, ..View::default() }
    }

    pub(super) fn update(&mut self, state: State, now: Instant) {
        (self.source.state, self.heard, self.failure) = (state, Some(now), None);
    }

    pub(super) fn press(&mut self, key: KeyEvent) -> Option<Action> {
        let (pane, Source { filter, toggled, .. }) = (&mut self.panes[self.focus], &mut self.source);
        let (row, last) = (pane.rows.get(pane.selected), pane.rows.len().saturating_sub(1));
        match (key.code, &mut self.explained) {
            (code, _) if key.modifiers == KeyModifiers::CONTROL => return code.is_char('c').then_some(Action::Quit),
            (KeyCode::Char(letter), _) if self.typing => filter.push(letter),
            (KeyCode::Backspace, _) if self.typing => _ = filter.pop(),
            (KeyCode::Enter, _) if self.typing => self.typing = false,
            (KeyCode::Char('q'), _) => return Some(Action::Quit),
            (KeyCode::Down | KeyCode::Char('j'), Some((_, scroll))) => *scroll = 999.min(*scroll + 1),
            (KeyCode::Up | KeyCode::Char('k'), Some((_, scroll))) => *scroll = scroll.saturating_sub(1),
            (_, Some(_)) => return self.explained.take().map(|_| Action::StopAsking),
            (KeyCode::Enter, _) => {
                self.explained = Some((row?.key.clone(), 0));
                self.answer = vec!["asking...".to_owned()];
                return Some(Action::Ask(row?.why.clone()));
            }
            (KeyCode::Char('/') | KeyCode::Esc, _) => (*filter, self.typing) = (String::new(), !key.code.is_esc()),
            (KeyCode::Char('f'), _) => row?.name.trim().clone_into(filter),
            (KeyCode::Char(' '), _) => {
                if !toggled.remove(&row?.key.0) {
                    toggled.insert(row?.key.0.clone());
                }
                pane.top = pane.selected;
            }
            (KeyCode::Tab, _) => self.focus = (self.focus + 1) % 3,
            (KeyCode::BackTab, _) => self.focus = (self.focus + 2) % 3,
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

    pub(super) fn draw(&mut self, frame: &mut Frame<'_>, now: Instant) {
        let silent = self.heard.map_or(0, |heard| now.duration_since(heard).as_secs());
        self.source.lost = self.failure.is_some() || silent >= LOST_AFTER;
        let [head, body, foot] = Layout::vertical([Length(2), Fill(1), Length(1)]).areas(frame.area());
        let colour = if self.source.lost { Color::Red } else { Color::Reset };
        let [title, below] = self.head(silent).map(|text| self.line(&text, colour));
        frame.render_widget(Paragraph::new(vec![title.bold(), below]), head);
        let keys = match self.source.filter.as_str() {
            _ if self.explained.is_some() => "q quit  Up/Down scroll  Esc back".to_owned(),
            "" if !self.typing => {
                "q quit  Tab pane  Up/Down select  Enter why  Space fold  / filter  f this name".into()
            }
            filter if self.typing => format!("filter: {filter}_  Enter keep  Esc clear"),
            filter => format!("filter: {filter}  Esc clear  q quit  Tab pane  Enter why"),
        };
        frame.render_widget(self.line(&keys, Color::Reset), foot);
        let State { masters, workers, .. } = &self.source.state;
        let rows = self.source.rows(masters.len() + workers.len() <= usize::from(body.height) * 2 / 3);
        let Some((key, scroll)) = &self.explained else { return self.draw_panes(frame, body, rows) };
        let row = rows[self.focus].iter().find(|row| row.key == *key);
        let row = row.map_or("no longer listed".to_owned(), |row| format!("{}  {}", row.name, row.text.trim()));
        let mut lines = vec![Line::default(), self.line(&row, Color::Reset).bold(), Line::default()];
        lines.extend(self.answer.iter().map(|text| self.line(text, Color::Reset)));
        frame.render_widget(Paragraph::new(lines).wrap(Wrap { trim: true }).scroll((*scroll, 0)), body);
    }

    fn draw_panes(&mut self, frame: &mut Frame<'_>, area: Rect, rows: [Vec<Row>; 3]) {
        let room = usize::from(area.height);
        let width = self.name_width(&rows).min(usize::from(area.width).saturating_sub(FIGURES).max(8));
        // Each pane gets up to a fifth of the room. The rest goes to those that need it, first to the one in focus.
        let mut heights = rows.each_ref().map(|rows| (rows.len() + 1).min(room / 5));
        for nth in [self.focus, 0, 1, 2] {
            heights[nth] = (rows[nth].len() + 1).min(heights[nth] + room - heights.iter().sum::<usize>());
        }
        let areas: [Rect; 3] = Layout::vertical(heights.map(|height| Length(height as u16))).areas(area);
        for (nth, rows) in rows.into_iter().enumerate() {
            self.panes[nth].fill(rows, heights[nth].saturating_sub(1));
            let (Pane { rows, selected, top, height }, (title, heads)) = (&self.panes[nth], TITLES[nth]);
            let mut title = format!(" {title:width$} {heads}");
            title.extend((rows.len() > *height).then(|| format!("  ({}-{} of {})", top + 1, top + height, rows.len())));
            let mut lines = vec![Line::from(format!("{title:0$}", usize::from(area.width))).reversed()];
            for (at, row) in rows.iter().enumerate().skip(*top).take(*height) {
                let mark = if (nth, at) == (self.focus, *selected) { '>' } else { ' ' };
                let line = self.line(&format!("{mark}{}", self.row(row, width)), row.colour);
                lines.push(if mark == '>' { line.bold() } else { line });
            }
            frame.render_widget(Paragraph::new(lines), areas[nth]);
        }
    }

    /// One frame as plain text, with all workers and the latest events.
    pub(super) fn text(&mut self, state: State) -> String {
        self.update(state, Instant::now());
        let mut rows = self.source.rows(true);
        rows[2].truncate(20);
        let (mut lines, width) = (self.head(0).to_vec(), self.name_width(&rows));
        for (rows, (title, heads)) in rows.iter().zip(TITLES) {
            lines.push(format!("\n{title:width$} {heads}"));
            lines.extend(rows.iter().map(|row| self.row(row, width)));
        }
        lines.join("\n")
    }

    fn head(&self, silent: u64) -> [String; 2] {
        let (address, State { masters, workers, .. }) = (&self.address, &self.source.state);
        if self.heard.is_none() {
            return [format!("{address}  waiting for its first answer"), String::new()];
        }
        if self.source.lost {
            let why = self.failure.as_deref().unwrap_or("it does not answer");
            return [format!("{address} is LOST; this data is {} old; trying again", age(silent)), why.to_owned()];
        }
        let alive = masters.values().filter(|master| master.status == "ALIVE").count();
        let lent = workers.values().filter(|worker| worker.at != worker.home || !worker.borrowers.is_empty()).count();
        let title =
            format!("{address}  masters: {alive} of {} ALIVE  workers: {}, {lent} lent", masters.len(), workers.len());
        [title, self.source.throughput(self.unicode)]
    }

    fn name_width(&self, rows: &[Vec<Row>; 3]) -> usize {
        rows.iter().flatten().map(|row| Line::from(self.safe(&row.name)).width()).max().unwrap_or(0).clamp(6, 80)
    }

    /// A name that is wider than `width` loses its middle, because names often differ only at their end.
    fn row(&self, row: &Row, width: usize) -> String {
        let mut name = self.safe(&row.name);
        let (letters, mut half) = (name.chars().collect::<Vec<_>>(), width / 2);
        while Line::from(name.as_str()).width() > width {
            half = half.min(letters.len() / 2).saturating_sub(1);
            name = letters[..half].iter().chain(&['.', '.']).chain(&letters[letters.len() - half..]).collect();
        }
        format!("{name}{} {}", " ".repeat(width - Line::from(name.as_str()).width()), self.safe(&row.text))
    }

    fn line(&self, text: &str, colour: Color) -> Line<'static> {
        Line::from(self.safe(text)).fg(if self.colour { colour } else { Color::Reset })
    }

    /// Escapes control characters, and replaces those that the terminal cannot show.
    fn safe(&self, text: &str) -> String {
        one_line(text).replace(|letter: char| !self.unicode && !letter.is_ascii(), "?")
    }
}

impl Pane {
    /// Takes new rows. The selection follows its row, or else its master. At the top it stays, to show new events.
    fn fill(&mut self, rows: Vec<Row>, height: usize) {
        let old = self.rows.get(self.selected).filter(|_| self.selected > 0);
        let master = |old: &Row| rows.iter().position(|row| row.key.0 == old.key.0);
        let selected = old.and_then(|old| rows.iter().position(|row| row.key == old.key).or(master(old))).unwrap_or(0);
        let top = self.top.min(rows.len().saturating_sub(height)).max((selected + 1).saturating_sub(height));
        *self = Pane { rows, selected, top: top.min(selected), height };
    }
}
