//! What the owner sees of neighbours and their guests. No decision depends on it.
//!
//! The jobs of masters of this cluster are left out, because these list them themselves.

use std::time::Duration;

use mutirao_wire::command::CommandSpec;
use mutirao_wire::files::FileOrder;
use mutirao_wire::guests::{GuestView, NeighbourView};
use mutirao_wire::shell::{Shell, readable_line};
use mutirao_wire::slots::{Ended, Ending, Method};
use mutirao_wire::time::Time;
use mutirao_wire::timeline::AttemptState;
use mutirao_wire::usage::Usage;
use mutirao_wire::{Address, JobOrder, Json, MAX_NAME_BYTES, ServerId, ServiceName, abridge, quote};

use super::{Guest, GuestKey};
use crate::slots::links::Partner;
use crate::slots::{Grant, Notice, Slots};

/// The most characters of a command that are kept.
const MAX_COMMAND: usize = 500;

impl Partner {
    /// The name of a neighbour for people. It begins with what this cluster calls it, unless that is only an address.
    pub(in crate::slots) fn title(&self) -> String {
        match self.grant.as_ref().filter(|it| it.name != self.name && it.name != self.address.to_string()) {
            Some(grant) => format!("{} ({})", grant.name, self.name),
            None => self.name.clone(),
        }
    }
}

impl Guest {
    /// Takes what it has used from a result or a report, if that says it.
    pub(super) fn note_usage(&mut self, result: &Json) {
        if let Some(shown) = &mut self.shown
            && let Some(usage) = Usage::of(result)
        {
            shown.cpu = shown.cpu.max(Some(usage.cpu));
            shown.peak_memory = shown.peak_memory.max(Some(usage.peak_memory));
        }
    }

    pub(super) fn view(&self, now: Time) -> Option<GuestView> {
        let shown = self.shown.as_deref()?;
        Some(GuestView { duration: shown.duration + now.since(self.begun), ..shown.clone() })
    }

    /// The notice of its end, if it is shown. Without `ended`, its borrower has stopped it or is gone.
    pub(super) fn farewell(&mut self, ended: Option<&Ended>, now: Time) -> Option<Notice> {
        if let Some(result) = ended.and_then(|ended| ended.result.as_ref()) {
            self.note_usage(result);
        }
        let state = match ended.map(|ended| ended.ending) {
            Some(Ending::Ok) => AttemptState::Done,
            Some(Ending::Nok | Ending::Unfit) => AttemptState::Failed,
            Some(Ending::Lost) => AttemptState::Lost,
            Some(Ending::Returned) => AttemptState::Recalled,
            None => AttemptState::Cancelled,
        };
        Some(Notice::GuestEnded(Box::new(GuestView { state, ..self.view(now)? })))
    }
}

/// A guest that begins, if it is that of a neighbour.
pub(super) fn begun(
    partner: &Partner,
    (worker, worker_name): (&ServerId, &str),
    order: &JobOrder,
    method: &Method,
    slots: u32,
) -> Option<Box<GuestView>> {
    partner.grant.as_ref()?;
    let params = FileOrder::of(&order.service, &order.params).and_then(|(_, params)| params);
    Some(Box::new(GuestView {
        attempt: order.attempt.clone(),
        state: AttemptState::Running,
        neighbour: partner.title(),
        user: None,
        service: method.service.clone(),
        method: method.method.clone(),
        command: command_text(method, params.as_ref().unwrap_or(&order.params)),
        worker: worker.clone(),
        worker_name: worker_name.to_owned(),
        slots,
        age: Duration::ZERO,
        duration: Duration::ZERO,
        cpu: None,
        peak_memory: None,
    }))
}

fn command_text(method: &Method, params: &Json) -> String {
    let spec = if method.service.as_str() == "shell" { CommandSpec::parse(params) } else { CommandSpec::default() };
    let words = Vec::from_iter(spec.command.iter().map(String::as_str));
    let text = match Shell::of_command(&words) {
        _ if words.is_empty() => spec.line.unwrap_or_else(|| format!("{method} {params}")),
        Some((Shell::Sh | Shell::Bash, &[line])) => line.to_owned(),
        _ => readable_line(&words),
    };
    abridge(&text.replace('\n', " ⏎ ").replace('\t', " "), MAX_COMMAND)
}

fn neighbour(name: String, address: &Address, grant: &Grant) -> NeighbourView {
    let shell = Method { service: ServiceName::new("shell").expect("a name of letters"), method: ServiceName::run() };
    let is_unconfined = !grant.confined && grant.slots != Some(0) && grant.may_run(&shell);
    NeighbourView {
        name,
        address: Some(address.clone()),
        is_unconfined,
        circle: grant.circle.clone(),
        ..NeighbourView::default()
    }
}

impl Slots {
    /// Notes whom a borrower names as the user of its guest.
    pub(super) fn name_user(&mut self, borrower: &ServerId, key: &GuestKey, user: &str) {
        let guest = self.lending.guests.get_mut(key).filter(|guest| guest.borrower == *borrower);
        if let Some(shown) = guest.and_then(|guest| guest.shown.as_mut()) {
            shown.user.get_or_insert_with(|| quote(user, MAX_NAME_BYTES));
        }
    }

    /// Tells the node that a neighbour that calls this master has come, or has gone for this reason.
    pub(in crate::slots) fn note_caller(&mut self, link: mutirao_state_machine::LinkId, gone: Option<&str>) {
        let calls = |it: &&super::Borrower| it.link == Some(link) && it.partner.grant.is_some() && !link.is_outbound();
        if let Some(partner) = self.lending.borrowers.values().find(calls).map(|it| &it.partner)
            // The roster tells which members of a circle are off.
            && partner.circle().is_none()
        {
            let gone = gone.map(str::to_owned);
            self.links.out.notice(Notice::Caller { id: partner.id.clone(), name: partner.title(), gone });
        }
    }

    /// The jobs of neighbours that run here.
    pub fn guest_views(&self, now: Time) -> impl Iterator<Item = GuestView> {
        self.lending.guests.values().filter_map(move |guest| guest.view(now))
    }

    /// The neighbours that this master calls, and those that are connected, each of the latter with its id.
    pub fn neighbour_views(&self) -> Vec<(Option<&ServerId>, NeighbourView)> {
        let mut all = Vec::new();
        for (id, borrower) in &self.lending.borrowers {
            let Some((link, grant)) = borrower.link.zip(borrower.partner.grant.as_ref()) else { continue };
            let (borrowed, its_refusal) = self.borrowed_from(id);
            let own_refusal = borrower.told.as_ref().and_then(|(_, told)| crate::slots::refusals::sentence(told));
            let refusals =
                [its_refusal.map(|it| format!("it {it}")), own_refusal.map(|it| format!("this master {it}"))];
            let view = NeighbourView {
                is_called: link.is_outbound(),
                is_connected: true,
                running: borrower.running,
                borrowed,
                reason: Vec::from_iter(refusals.into_iter().flatten()).join("; "),
                ..neighbour(borrower.partner.title(), &borrower.partner.address, grant)
            };
            all.push((Some(id), view));
        }
        for (address, grant, trouble) in self.links.neighbours() {
            if all.iter().all(|(_, it)| !it.is_called || it.address.as_ref() != Some(address)) {
                let reason =
                    trouble.unwrap_or("it has not answered yet").trim_start_matches(&format!("{address}: ")).to_owned();
                let view = NeighbourView { is_called: true, reason, ..neighbour(grant.name.clone(), address, grant) };
                all.push((None, view));
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_command_is_shown_as_one_short_line_that_cannot_steer_a_terminal() {
        let text = |service, params| {
            let method = Method { service: ServiceName::new(service).unwrap(), method: ServiceName::run() };
            command_text(&method, &Json::of(&params))
        };
        assert_eq!(text("shell", json!({"command": ["cp", "a b", "c"]})), "cp 'a b' c");
        assert_eq!(text("shell", json!({"line": "ls\n\u{1b}[2Jrm"})), "ls ⏎ [2Jrm");
        assert_eq!(text("sleep", json!({"line": "ls"})), r#"sleep.run {"line":"ls"}"#);
        assert_eq!(text("shell", json!({"line": "ç".repeat(9000)})).chars().count(), MAX_COMMAND);
    }
}
