//! Asks a master for its neighbours and their jobs, for the commands that show them beside other things.
//!
//! A master that is too old or refuses the token has none to show.

use std::time::Duration;

use mutirao_client::ask::Conversation;
use mutirao_client::question::{all_pages, question};
use mutirao_os::PROGRAM;
use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_wire::guests::{GuestView, GuestsAnswer, GuestsQuery, NeighbourView};
use mutirao_wire::text::{bytes_text, one_line};
use mutirao_wire::time::age_text;
use mutirao_wire::{Body, JobStatus, RecordsQuery};

use crate::cli::output::command_output::Form;
use crate::cli::output::table::{self, Columns};

const GUESTS: Columns = Columns {
    titles: &["GUEST", "STATUS", "NEIGHBOUR", "USER", "WORKER", "STARTED", "DURATION", "CPU", "MEMORY", "COMMAND"],
    numbers: &[5, 6, 7, 8],
    dispensable: &[5, 6, 0],
    coloured: None,
};

pub(crate) fn neighbours(talk: &mut dyn Conversation) -> Vec<NeighbourView> {
    let answer = question::<GuestsAnswer>(talk, Body::Guests(Box::new(GuestsQuery::RUNNING)), Duration::ZERO);
    answer.map(|(_, answer)| answer.neighbours).unwrap_or_default()
}

/// The guests that have `ended`, or else those that run.
pub(crate) fn list(talk: &mut dyn Conversation, ended: bool) -> Vec<GuestView> {
    let page = |from: Option<u64>| Body::Guests(Box::new(GuestsQuery { guests: true, ended, from: from.unwrap_or(0) }));
    let (_, pages) = all_pages::<GuestsAnswer>(talk, Duration::ZERO, page).unwrap_or_default();
    pages.into_iter().flat_map(|page| page.guests).collect()
}

/// The guests that pass the filters of `node job ls`. They have no batch and no queue here.
pub(crate) fn matching(talk: &mut dyn Conversation, query: &RecordsQuery) -> Vec<GuestView> {
    if query.batch.is_some() || query.queue.is_some() || query.owner.is_some() {
        return Vec::new();
    }
    let mut all = if query.status == Some(JobStatus::Running) { Vec::new() } else { list(talk, true) };
    all.extend(list(talk, false));
    all.retain(|guest| {
        let names = [&guest.worker_name, guest.worker.as_str(), guest.worker.tag()];
        query.status.is_none_or(|status| status == guest.status())
            && query.service.as_ref().is_none_or(|service| *service == guest.service)
            && query.worker.as_deref().is_none_or(|worker| names.contains(&worker))
            && query.max_age.is_none_or(|most| guest.age + guest.duration <= most)
            && query.min_age.is_none_or(|least| guest.age + guest.duration >= least)
    });
    all
}

pub(crate) fn table(guests: &[GuestView], form: Form) -> String {
    let row = |guest: &GuestView| {
        let cells = [
            guest.attempt.job_id.to_string(),
            guest.status().as_str().to_owned(),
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
    table::grid(&GUESTS, &Vec::from_iter(guests.iter().map(row)), form.room()).join("\n")
}

/// One sentence for each circle among these neighbours, in place of one for each member.
pub(crate) fn circles(neighbours: &[NeighbourView]) -> Vec<String> {
    let mut connected = SortedMap::<&String, SortedSet<&String>>::new();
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
