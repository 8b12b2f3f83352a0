//! Builds the records (*views*) of neighbours and their guest jobs that are shown to the lender's users. No scheduling
//! decision depends on them.
//!
//! Jobs from this cluster's other masters are omitted, because those masters list them themselves.

use std::time::Duration;

use mutirao_wire::command::CommandSpec;
use mutirao_wire::guests::{GuestView, NeighbourView};
use mutirao_wire::shell::{Shell, readable_line};
use mutirao_wire::slots::{GuestEnded, GuestOutcome, QualifiedMethod, denial_in, rerun_reason_in};
use mutirao_wire::time::Time;
use mutirao_wire::timeline::AttemptState;
use mutirao_wire::usage::ResourceUsage;
use mutirao_wire::{Address, JobOrder, Json, MAX_NAME_BYTES, ServerId, ServiceName, abridge, quote};

use super::{GuestAttempt, GuestKey};
use crate::slots::links::SlotPartner;
use crate::slots::{NeighbourGrant, SlotLoans, SlotNotice};

/// Maximum number of characters of a command that are kept.
const MAX_COMMAND_CHARS: usize = 500;

/// A neighbour's job, with what the usage accounting needs besides its view.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct GuestRun {
    pub view: Box<GuestView>,
    /// The neighbour's name, which all its masters share.
    pub neighbour: String,
    pub gpus: u32,
    /// The worker is unresponsive or has not reconnected, so the guest may have stopped long ago.
    pub is_unconfirmed: bool,
}

impl SlotPartner {
    /// This cluster's name for a neighbour, or its master's name if that is just an address. `None` for a master of
    /// this cluster.
    pub(in crate::slots) fn neighbour_name(&self) -> Option<&str> {
        let name = &self.grant.as_ref()?.name;
        Some(if *name == self.address.to_string() { &self.name } else { name })
    }

    /// A neighbour's display name. It starts with this cluster's name for the neighbour, unless that is just an
    /// address.
    pub(in crate::slots) fn display_name(&self) -> String {
        match self.grant.as_ref().filter(|it| it.name != self.name && it.name != self.address.to_string()) {
            Some(grant) => format!("{} ({})", grant.name, self.name),
            None => self.name.clone(),
        }
    }
}

impl GuestAttempt {
    /// Records the guest's resource usage and denial from a result or progress report, if it contains any.
    pub(super) fn record_usage(&mut self, result: &Json) {
        let Some(view) = &mut self.view else { return };
        view.was_denied = view.was_denied || denial_in(result).is_some();
        if let Some(usage) = ResourceUsage::from_result(result) {
            view.cpu = view.cpu.max(Some(usage.cpu));
            view.peak_memory = view.peak_memory.max(Some(usage.peak_memory));
        }
    }

    pub(super) fn view(&self, now: Time) -> Option<GuestView> {
        let view = self.view.as_deref()?;
        Some(GuestView { duration: view.duration + now.since(self.started_at), ..view.clone() })
    }

    fn run(&self, state: AttemptState, now: Time) -> Option<GuestRun> {
        let view = Box::new(GuestView { state, ..self.view(now)? });
        let has_result = matches!(state, AttemptState::Done | AttemptState::Failed);
        Some(GuestRun {
            view,
            neighbour: self.neighbour.clone()?,
            gpus: self.needs.gpu_count(),
            is_unconfirmed: self.awaited_until.is_some() && !has_result,
        })
    }

    /// Builds the notice that the guest has ended. Returns `None` if the guest is not listed for this master's users.
    /// `ended` is `None` if the borrower stopped the guest, or the borrower has disappeared.
    pub(super) fn end_notice(&mut self, ended: Option<&GuestEnded>, now: Time) -> Option<SlotNotice> {
        let result = ended.and_then(|ended| ended.result.as_ref());
        if let Some(result) = result {
            if let Some(view) = &mut self.view {
                // The command may have undone a denial that it has reported earlier.
                view.was_denied = false;
            }
            self.record_usage(result);
        }
        let state = match ended.map(|ended| ended.ending) {
            // The borrower discards such a result, unless it cannot rerun the job.
            Some(GuestOutcome::Ok) if result.and_then(rerun_reason_in).is_some() => AttemptState::Failed,
            Some(GuestOutcome::Ok) => AttemptState::Done,
            Some(GuestOutcome::Nok | GuestOutcome::Unfit) => AttemptState::Failed,
            Some(GuestOutcome::Lost) => AttemptState::Lost,
            Some(GuestOutcome::Returned) => AttemptState::Recalled,
            None => AttemptState::Cancelled,
        };
        self.run(state, now).map(SlotNotice::GuestEnded)
    }
}

/// Creates the view of a guest that is starting. `None` unless it comes from a neighbour.
pub(super) fn new_guest_view(
    partner: &SlotPartner,
    (worker, worker_name): (&ServerId, &str),
    order: &JobOrder,
    method: &QualifiedMethod,
    slots: u32,
) -> Option<Box<GuestView>> {
    partner.grant.as_ref()?;
    Some(Box::new(GuestView {
        attempt: order.attempt.clone(),
        state: AttemptState::Running,
        neighbour: partner.display_name(),
        user: None,
        service: method.service.clone(),
        method: method.method.clone(),
        command: command_text(method, &order.params),
        worker: worker.clone(),
        worker_name: worker_name.to_owned(),
        slots,
        age: Duration::ZERO,
        duration: Duration::ZERO,
        cpu: None,
        peak_memory: None,
        was_denied: false,
    }))
}

fn command_text(method: &QualifiedMethod, params: &Json) -> String {
    let spec = if method.service.as_str() == "shell" { CommandSpec::parse(params) } else { CommandSpec::default() };
    let words = Vec::from_iter(spec.command.iter().map(String::as_str));
    let text = match Shell::from_command(&words) {
        _ if words.is_empty() => spec.line.unwrap_or_else(|| format!("{method} {params}")),
        Some((Shell::Sh | Shell::Bash, &[line])) => line.to_owned(),
        _ => readable_line(&words),
    };
    abridge(&text.replace('\n', " ⏎ ").replace('\t', " "), MAX_COMMAND_CHARS)
}

fn neighbour_view(name: String, address: &Address, grant: &NeighbourGrant) -> NeighbourView {
    let shell =
        QualifiedMethod { service: ServiceName::new("shell").expect("a name of letters"), method: ServiceName::run() };
    let is_unsandboxed = !grant.sandboxed && grant.slots != Some(0) && grant.may_lend_for(&shell);
    NeighbourView {
        name,
        address: Some(address.clone()),
        is_unsandboxed,
        circle: grant.circle.clone(),
        ..NeighbourView::default()
    }
}

impl SlotLoans {
    /// Records the user name that a borrower gives for its guest.
    pub(super) fn set_guest_user(&mut self, borrower: &ServerId, key: &GuestKey, user: &str) {
        let waiting = self.lending.successors.get_mut(key).map(|waiting| &mut waiting.guest);
        let guest = self.lending.guests.get_mut(key).or(waiting).filter(|guest| guest.borrower == *borrower);
        if let Some(view) = guest.and_then(|guest| guest.view.as_mut()) {
            view.user.get_or_insert_with(|| quote(user, MAX_NAME_BYTES));
        }
    }

    /// Notifies the node that a neighbour has connected to this master, or has disconnected for the reason `gone`.
    pub(in crate::slots) fn notify_inbound_neighbour(
        &mut self,
        link: mutirao_state_machine::LinkId,
        gone: Option<&str>,
    ) {
        let is_inbound =
            |it: &&super::BorrowerState| it.link == Some(link) && it.partner.grant.is_some() && !link.is_outbound();
        if let Some(partner) = self.lending.borrowers.values().find(is_inbound).map(|it| &it.partner)
            // Skip members of a circle, because the circle's member list already shows who is offline.
            && partner.circle().is_none()
        {
            let gone = gone.map(str::to_owned);
            self.links.out.notice(SlotNotice::InboundNeighbour {
                id: partner.id.clone(),
                name: partner.display_name(),
                gone,
            });
        }
    }

    /// The views of the neighbours' jobs running on local workers.
    pub fn guest_views(&self, now: Time) -> impl Iterator<Item = GuestView> {
        self.lending.guests.values().filter_map(move |guest| guest.view(now))
    }

    /// Like [`SlotLoans::guest_views`], for the usage accounting.
    pub fn guest_runs(&self, now: Time) -> impl Iterator<Item = GuestRun> {
        self.lending.guests.values().filter_map(move |guest| guest.run(AttemptState::Running, now))
    }

    /// The views of all connected neighbours, with their ids, and of those that this master is trying to connect to.
    pub fn neighbour_views(&self) -> Vec<(Option<&ServerId>, NeighbourView)> {
        let mut all = Vec::new();
        for (id, borrower) in &self.lending.borrowers {
            let Some((link, grant)) = borrower.link.zip(borrower.partner.grant.as_ref()) else { continue };
            let (borrowed, its_refusal) = self.borrowed_from(id);
            let own_refusal = borrower.sent_status.as_ref().and_then(|(_, sent)| crate::slots::refusals::to_text(sent));
            let refusals =
                [its_refusal.map(|it| format!("it {it}")), own_refusal.map(|it| format!("this master {it}"))];
            let view = NeighbourView {
                is_outbound: link.is_outbound(),
                is_connected: true,
                running: borrower.running,
                borrowed,
                reason: Vec::from_iter(refusals.into_iter().flatten()).join("; "),
                ..neighbour_view(borrower.partner.display_name(), &borrower.partner.address, grant)
            };
            all.push((Some(id), view));
        }
        for (address, grant, last_error) in self.links.neighbours() {
            if all.iter().all(|(_, it)| !it.is_outbound || it.address.as_ref() != Some(address)) {
                let reason = last_error
                    .unwrap_or("that master has not answered yet")
                    .trim_start_matches(&format!("{address}: "))
                    .to_owned();
                let view =
                    NeighbourView { is_outbound: true, reason, ..neighbour_view(grant.name.clone(), address, grant) };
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
    fn a_command_is_shown_as_one_short_line_without_terminal_control_codes() {
        let text = |service, params| {
            let method = QualifiedMethod { service: ServiceName::new(service).unwrap(), method: ServiceName::run() };
            command_text(&method, &Json::of(&params))
        };
        assert_eq!(text("shell", json!({"command": ["cp", "a b", "c"]})), "cp 'a b' c");
        assert_eq!(text("shell", json!({"line": "ls\n\u{1b}[2Jrm"})), "ls ⏎ [2Jrm");
        assert_eq!(text("sleep", json!({"line": "ls"})), r#"sleep.run {"line":"ls"}"#);
        assert_eq!(text("shell", json!({"line": "ç".repeat(9000)})).chars().count(), MAX_COMMAND_CHARS);
    }
}
