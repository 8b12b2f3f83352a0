//! Handles the minor classroom dialects, "version 1.0" and tasks piggybacked on heartbeats, both as a master and as a
//! peer. See docs/protocol/variants.md.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_state_machine::{LinkId, Outbox, StateMachine};
use mutirao_wire::time::Time;
use mutirao_wire::version1::{Line, OFFLINE_AFTER, Version1Message, error, registration_ack};
use mutirao_wire::{Body, HeartbeatAnswer, Piggyback, ServerId, WorkerStatus};
use serde_json::{Value, json};

use super::subjects::DialectHandler;

/// The maximum number of workers whose reconnections are counted.
const MAX_TRACKED: usize = 4096;

/// The minimum interval between checks for timed-out workers.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The registered workers of the classroom dialect "version 1.0". When one times out, this state machine emits its link
/// as a notice.
#[derive(Debug, Default)]
pub(super) struct Version1Workers {
    /// Each registered worker, and the time at which it times out.
    online: BTreeMap<LinkId, (ServerId, Time)>,
    reconnections: BTreeMap<ServerId, u64>,
    check: Option<Time>,
    out: Outbox<LinkId>,
}

impl StateMachine for Version1Workers {
    type Notice = LinkId;

    fn deadline(&self) -> Option<Time> {
        self.check
    }

    fn tick(&mut self, now: Time) {
        if self.check.is_some_and(|check| check <= now) {
            self.online.iter().filter(|(_, (_, due))| *due <= now).for_each(|(link, _)| self.out.notice(*link));
            self.check = self.online.values().map(|(_, due)| (now + MIN_CHECK_INTERVAL).max(*due)).min();
        }
    }

    fn compensate_for_suspend(&mut self, lost: Duration, _: Time) {
        self.online.values_mut().for_each(|(_, due)| *due = *due + lost);
    }

    fn outbox(&mut self) -> Option<&mut Outbox<LinkId>> {
        Some(&mut self.out)
    }
}

impl DialectHandler<'_> {
    pub(super) fn on_version1_line(&mut self, link: LinkId, line: &Line, now: Time) {
        let (sender, message) = line.read();
        if link.is_outbound() {
            self.on_anonymous_peer_answer(link, now);
            let remark = "the peer uses protocol version 1.0, which has no loans".to_owned();
            return self.registry.set_description(link, sender.label, Some(remark));
        }
        let answer = match message {
            Ok(Version1Message::Register { worker, label }) => self.register_version1(link, worker, label, now),
            Ok(Version1Message::Heartbeat { worker, seq }) => match self.registered_on(link) {
                Some(known) if *known == worker => ("heartbeat_ack", json!({"status": "ok", "seq": seq})),
                Some(known) => error("identity_mismatch", &format!("this connection belongs to {known}")),
                None => error("not_registered", "send register_worker on this connection first"),
            },
            Ok(_) => return,
            Err((code, detail)) => error(code, &detail),
        };
        if let Some((_, due)) = self.version1.as_mut().and_then(|it| it.online.get_mut(&link)) {
            *due = now + OFFLINE_AFTER;
            self.farm.on_pong(link, None, now);
        }
        let id = self.course.stamper.id();
        let unix_ms = self.course.stamper.unix_ms(now);
        let own = &self.own.identity;
        self.outbox.answer(link, None, sender.message(own.server_id.as_str(), &own.name, answer, id, unix_ms).body);
    }

    /// The version 1.0 worker on this link, unless a worker using another dialect has since taken over its id or link.
    fn registered_on(&self, link: LinkId) -> Option<&ServerId> {
        let (worker, _) = self.version1.as_ref()?.online.get(&link)?;
        self.farm.worker_on(link).filter(|here| *here == worker)
    }

    fn register_version1(&mut self, link: LinkId, worker: ServerId, label: String, now: Time) -> (&'static str, Value) {
        let is_repeated = self.registered_on(link) == Some(&worker);
        if !is_repeated && let Err((reason, detail)) = self.admit_version1(link, &worker, &label, now) {
            let payload =
                json!({"status": "rejected", "reason": reason, "worker_id": worker.as_str(), "detail": detail});
            return ("registration_ack", payload);
        }
        let Version1Workers { online, reconnections, check, .. } = &mut **self.version1.get_or_insert_default();
        online.insert(link, (worker.clone(), now + OFFLINE_AFTER));
        check.get_or_insert(now + OFFLINE_AFTER);
        let count = *reconnections.entry(worker.clone()).and_modify(|it| *it += u64::from(!is_repeated)).or_default();
        if reconnections.len() > MAX_TRACKED {
            reconnections.pop_first();
        }
        let status = match count {
            _ if is_repeated => "already_registered",
            0 => "registered",
            _ => "reconnected",
        };
        registration_ack(status, &worker, &label, &self.own.identity.server_id, count)
    }

    /// Adds a version 1.0 worker to the farm, or returns the `reason` and `detail` for rejecting it.
    fn admit_version1(
        &mut self,
        link: LinkId,
        id: &ServerId,
        label: &str,
        now: Time,
    ) -> Result<(), (&'static str, &'static str)> {
        let open = self.outbox.links.get(link).filter(|_| self.worker.is_none() && !self.own.stopped);
        let host =
            open.ok_or(("unavailable", "this node is a worker or is shutting down; use another node"))?.remote.ip();
        if self.farm.worker_on(link).is_some() {
            return Err(("connection_already_bound", "this connection belongs to another worker; open a new one"));
        }
        if self.farm.is_borrowed(id).is_some() || self.loans.as_ref().is_some_and(|it| it.has_lent_native(id)) {
            return Err((
                "duplicate_identity",
                "a worker with this id is already registered; try again when that worker is offline",
            ));
        }
        if !self.farm.enrol(link, host, (id.clone(), label.to_owned()), None, None, now) {
            return Err(("unavailable", "this master has too many workers; try again later"));
        }
        self.farm.mark_poll_only(id);
        Ok(())
    }

    pub(super) fn on_offline(&mut self, link: LinkId, now: Time) {
        self.unregister(link, "the worker sent no heartbeat for 15 s", now);
        self.outbox.close(link);
    }

    /// Removes the worker of version 1.0 on this link, if there is one.
    pub(super) fn unregister(&mut self, link: LinkId, why: &str, now: Time) {
        if self.registered_on(link).is_some() {
            self.farm.expel(link, why, now);
        }
        if let Some(it) = self.version1.as_mut() {
            _ = it.online.remove(&link);
        }
    }

    pub(super) fn on_piggyback_line(&mut self, link: LinkId, line: Piggyback, now: Time) {
        let reply = self.outbox.links.take_reply(link, None);
        let host = self.outbox.links.get(link).filter(|_| self.worker.is_none()).map(|link| link.remote.ip());
        match (line, link.is_outbound(), host) {
            (Piggyback::Heartbeat(worker), false, Some(host)) => self.farm.on_poll(reply, host, worker, now),
            (Piggyback::Heartbeat(_), false, None) => self.outbox.reply(&reply, Body::NoTask),
            (Piggyback::Result(worker, result), false, Some(_)) => {
                let worker = Some(worker);
                let result = Some(result);
                let status =
                    WorkerStatus { worker, attempt: None, ok: true, result, detail: None, retry: true, cause: None };
                self.outbox.redispatch(reply, Body::WorkerStatus(Box::new(status)));
            }
            (Piggyback::Ack(task), true, _) => {
                if let (Some(worker), Some(row)) = (&mut self.worker, self.registry.row_on(link))
                    && worker.on_piggyback_detected(&row.address, task, now)
                {
                    return;
                }
                self.on_anonymous_peer_answer(link, now);
                // This peer answers heartbeats with tasks, so further heartbeats could take work meant for its real
                // workers.
                self.registry.on_unexpected_task(link);
            }
            _ => self.outbox.skip_answer(&reply),
        }
    }

    /// Handles a heartbeat answer that has no id, using the peer's address as its id.
    fn on_anonymous_peer_answer(&mut self, link: LinkId, now: Time) {
        if let Some(server_id) = self.registry.row_on(link).and_then(|row| ServerId::new(row.address.to_string())) {
            self.registry.set_answer_form(link, true, Vec::new());
            self.registry.on_answer(link, None, HeartbeatAnswer { server_id, presence: None, details: None }, now);
        }
    }
}
