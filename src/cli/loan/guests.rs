//! Fetches and formats a master's neighbours and their guest jobs, for the commands that include them in their output.
//!
//! If a master refuses the token, the lists are empty.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_client::ask::RequestChannel;
use mutirao_client::question::{all_pages, question};
use mutirao_os::PROGRAM;
use mutirao_wire::guests::{GuestView, GuestsAnswer, GuestsQuery, NeighbourView};
use mutirao_wire::text::{bytes_text, one_line};
use mutirao_wire::time::age_text;
use mutirao_wire::{Body, JobStatus, RecordsQuery, status_words};

use crate::cli::output::command_output::OutputStyle;
use crate::cli::output::table::{self, TableColumns};

const GUESTS: TableColumns = TableColumns {
    titles: &["GUEST", "STATUS", "NEIGHBOUR", "USER", "WORKER", "STARTED", "DURATION", "CPU", "MEMORY", "COMMAND"],
    numbers: &[5, 6, 7, 8],
    droppable: &[5, 6, 0],
    coloured: None,
};

pub(crate) fn neighbours(connection: &mut dyn RequestChannel) -> Vec<NeighbourView> {
    let answer = question::<GuestsAnswer>(connection, Body::Guests(Box::new(GuestsQuery::RUNNING)), Duration::ZERO);
    answer.map(|(_, answer)| answer.neighbours).unwrap_or_default()
}

/// Fetches the finished guest jobs if `ended` is set, and the running ones otherwise.
pub(crate) fn list(connection: &mut dyn RequestChannel, ended: bool) -> Vec<GuestView> {
    let page = |from: Option<u64>| Body::Guests(Box::new(GuestsQuery { guests: true, ended, from: from.unwrap_or(0) }));
    let (_, pages) = all_pages::<GuestsAnswer>(connection, Duration::ZERO, page).unwrap_or_default();
    pages.into_iter().flat_map(|page| page.guests).collect()
}

/// The guest jobs that match the filters of `mutirao job ls`. Guests never match a batch, queue or owner filter.
pub(crate) fn matching(connection: &mut dyn RequestChannel, query: &RecordsQuery) -> Vec<GuestView> {
    if query.batch.is_some() || query.queue.is_some() || query.owner.is_some() {
        return Vec::new();
    }
    let mut all = if query.status == Some(JobStatus::Running) { Vec::new() } else { list(connection, true) };
    all.extend(list(connection, false));
    all.retain(|guest| {
        let names = [&guest.worker_name, guest.worker.as_str(), guest.worker.tag()];
        query.status.is_none_or(|status| status == guest.status())
            && query.service.as_ref().is_none_or(|service| *service == guest.service)
            && query.worker.as_deref().is_none_or(|worker| names.contains(&worker))
            && query.max_age.is_none_or(|max| guest.age + guest.duration <= max)
            && query.min_age.is_none_or(|min| guest.age + guest.duration >= min)
    });
    all
}

pub(crate) fn table(guests: &[GuestView], style: OutputStyle) -> String {
    let row = |guest: &GuestView| {
        let cells = [
            guest.attempt.job_id.to_string(),
            status_words::label(guest.status().as_str(), style.terminal).to_owned(),
            guest.neighbour.clone(),
            guest.user.clone().unwrap_or_default(),
            guest.worker_name.clone(),
            age_text(guest.age + guest.duration) + " ago",
            age_text(guest.duration),
            guest.cpu.map(age_text).unwrap_or_default(),
            guest.peak_memory.map(bytes_text).unwrap_or_default(),
            guest.command.clone(),
        ];
        cells.map(|cell| one_line(&cell))
    };
    table::grid(&GUESTS, &Vec::from_iter(guests.iter().map(row)), style.viewport()).join("\n")
}

/// Summarises these neighbours with one line per circle rather than one per member.
pub(crate) fn circles(neighbours: &[NeighbourView]) -> Vec<String> {
    let mut connected = BTreeMap::<&String, BTreeSet<&String>>::new();
    for view in neighbours {
        if let Some(circle) = &view.circle {
            connected.entry(circle).or_default().extend(view.is_connected.then_some(&view.name));
        }
    }
    connected
        .iter()
        .map(|(circle, names)| format!("{circle}: {} connected; `{PROGRAM} member ls` lists all", names.len()))
        .collect()
}
