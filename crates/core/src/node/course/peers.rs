//! Detects which peers use the course protocol (generation 2026/2), and monitors their liveness.
//!
//! Course protocol masters ignore messages of other generations, and exchange no heartbeats. A peer that leaves its
//! first heartbeat unanswered is therefore asked for the status of a random loan on the same connection. Any answer
//! identifies it, and that request then serves as its heartbeat.

use std::time::Duration;

use mutirao_loans::course::CoursePeer;
use mutirao_state_machine::{LinkId, LogLevel};
use mutirao_wire::course::{Envelope, Party, Payload};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, HeartbeatAnswer, MAX_QUOTE, Status, quote};

use crate::node::subjects::DialectHandler;

/// How long to wait for an answer to the first heartbeat before probing for the course protocol.
const PROBE_DELAY: Duration = Duration::from_secs(1);

impl DialectHandler<'_> {
    /// Sends a status request in place of the due heartbeat if the peer speaks generation 2026/2 or is being probed for
    /// it. Returns whether it did.
    pub(in crate::node) fn send_course_heartbeat(&mut self, link: LinkId, sequence: u64, now: Time) -> bool {
        let Some(row) = self.registry.row_on(link) else { return false };
        if row.status != Status::Alive {
            // A different program may now be listening at this address, so forget the peer's protocol.
            self.course.peers.remove(&row.address);
        } else {
            self.course.dialect_probes.remove(&row.address);
        }
        let speaks = self.is_course_peer(link) || self.course.dialect_probes.start_if_due(&row.address, sequence);
        if speaks {
            self.send_probe(link, &row.address.clone());
        } else if let Some(probes) = self.course.probes.as_mut().filter(|_| row.status != Status::Alive) {
            probes.insert(link, now + PROBE_DELAY.min(self.own.config.timeout / 3));
            self.course.schedule_check(now);
        }
        speaks
    }

    /// Whether the peer on this link is known to use the course protocol.
    pub(in crate::node) fn is_course_peer(&self, link: LinkId) -> bool {
        let speaks =
            |address| self.course.peers.contains_key(address) || self.course.settings.uses_course_protocol(address);
        self.registry.address_of(link).is_some_and(speaks)
    }

    /// Records that the peer has closed this link. If its first heartbeat was still unanswered, the peer may use the
    /// course protocol and have rejected the heartbeat.
    pub(in crate::node) fn on_peer_disconnected(&mut self, link: LinkId) {
        let is_first = self.worker.is_none() && self.course.probes.as_ref().is_some_and(|it| it.contains_key(&link));
        if let Some(row) = self.registry.row_on(link).filter(|row| is_first && row.status != Status::Alive) {
            self.course.dialect_probes.on_disconnect(&row.address);
        }
    }

    pub(super) fn probe_peers(&mut self, now: Time) {
        for (link, due) in self.course.probes.as_mut().map(std::mem::take).unwrap_or_default() {
            match self.registry.row_on(link).filter(|row| row.status != Status::Alive) {
                Some(row) if self.worker.as_ref().is_some_and(|it| it.has_joined(&row.address)) => {}
                Some(row) if due <= now => self.send_probe(link, &row.address.clone()),
                Some(_) => _ = self.course.probes.get_or_insert_default().insert(link, due),
                None => {}
            }
        }
    }

    fn send_probe(&mut self, link: LinkId, address: &Address) {
        let listed = self.course.settings.master_at(address).map(|it| &it.party);
        let to = self.course.peers.get(address).map(|it| &it.party).or(listed).cloned().unwrap_or_else(Party::unknown);
        let loan_id = self.course.stamper.id();
        let probe = self.envelope(to, Payload::GetStatus { loan_id });
        self.outbox.send(link, probe.into());
    }

    pub(super) fn on_probe_answer(&mut self, link: LinkId, answer: &Envelope, now: Time) {
        let Some(row) = self.registry.row_on(link).filter(|_| answer.source != Party::unknown()) else { return };
        let address = row.address.clone();
        let party = answer.source.clone();
        let was_known = self.is_course_peer(link);
        // Do not mistake a slow native peer for a course peer: it answers the heartbeat first, and then the probe too.
        if row.status == Status::Alive && !row.has_no_presence() && !was_known || row.is_self {
            return;
        }
        if let Some(worker) = &mut self.worker {
            return worker.on_course_master_detected(party.at(&address), now);
        }
        let local_address = self.directory().address_on(link);
        let problem = match (&answer.payload, self.course.settings.master_at(&address)) {
            (_, Some(listed)) if listed.party != party => Some(format!(
                "the peer identifies itself as {party} ({}), but the manifest has {listed}",
                party.node_id
            )),
            (error, _) if was_known && error.is_error("identity_conflict") => Some(format!(
                "the peer refuses this master; its list of peers must have exactly {}",
                self.own_master(&local_address)
            )),
            (Payload::Error { error_message, .. }, _) if was_known => Some(format!(
                "the peer refuses to report a loan's status (get_loan_status): {}",
                quote(error_message, MAX_QUOTE)
            )),
            _ => None,
        };
        if let Some(text) = problem.as_ref().filter(|_| problem != row.remark) {
            self.outbox.log_limited(
                LogLevel::Warn,
                "peers that refuse this master",
                format!("peer {address}: {text}"),
                now,
            );
        }
        let server_id = party.server_id();
        if let Some(loans) = self.loans.as_mut() {
            loans.peer_alive(&server_id, now);
        }
        self.registry.set_answer_form(link, true, Vec::new());
        self.registry.on_answer(link, None, HeartbeatAnswer { server_id, presence: None, details: None }, now);
        self.registry.set_description(link, party.node_label.clone(), problem);
        self.course.peers.insert(address, CoursePeer { party, local_address });
    }
}
