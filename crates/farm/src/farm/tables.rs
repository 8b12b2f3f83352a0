//! The tables of the farm: workers by id and by link, and their place in the index.
//!
//! Every change of a worker must end with [`Farm::settle`], which updates the worker's place in all tables.

use std::net::IpAddr;

use mutirao_sorted::SortedSet;
use mutirao_state_machine::LinkId;
use mutirao_state_machine::attempts::Loss;
use mutirao_state_machine::ring_map::RingMap;
use mutirao_wire::{EventKind, ServerId, ServiceOffer, quote};

use super::index::{Standing, by_name};
use super::quarantine::Conduct;
use super::state_machine::{Ack, Farm};
use super::worker::{Call, Filed, Kind, Stage, Worker};
use super::{Effect, MAX_LEFT_BEHIND, MAX_WORKERS, Notice, WorkerKey};

impl Farm {
    pub(super) fn key_of(&self, id: &ServerId) -> Option<WorkerKey> {
        self.by_id.get(id).copied()
    }

    pub(super) fn get(&self, id: &ServerId) -> Option<&Worker> {
        self.workers.get(self.by_id.get(id)?)
    }

    pub(super) fn key_on(&self, link: LinkId) -> Option<WorkerKey> {
        self.by_link.get(&link).copied()
    }

    /// Notes that a worker is alive.
    pub(super) fn note_word(&mut self, key: WorkerKey) {
        if let Some(worker) = self.workers.get_mut(&key) {
            worker.seen = self.now;
        }
        self.settle(key);
    }

    /// Adds a worker without a link. `None`: the farm is full.
    pub(super) fn join(
        &mut self,
        id: ServerId,
        name: String,
        owner: Option<String>,
        host: IpAddr,
        kind: Kind,
    ) -> Option<WorkerKey> {
        if self.workers.len() >= MAX_WORKERS {
            // If the farm is full, a worker that is connected replaces one that is not.
            let crowd = self.left_behind.values().max_by_key(|crowd| crowd.len());
            let longest_silent = crowd.and_then(|crowd| crowd.first()).map(|(_, key)| *key);
            self.remove(longest_silent?, None, "the farm is full");
        }
        // A worker that says something has not left, or is back.
        self.pushed.retain(|_, (pushed, _)| *pushed != id);
        let key = WorkerKey(self.next_key);
        self.next_key += 1;
        let worker = Worker {
            key,
            id: id.clone(),
            name,
            owner,
            host,
            link: None,
            services: Vec::new(),
            variants: Vec::new(),
            seen: self.now,
            done: 0,
            failed: 0,
            given: 0,
            running: RingMap::default(),
            conduct: Conduct::default(),
            kind,
            reserved: false,
            drained: self.drained.contains(&id),
            ordered: None,
            filed: Filed::default(),
            loose: false,
        };
        self.by_id.insert(id, key);
        self.workers.insert(key, worker);
        Some(key)
    }

    /// Sets the services of a worker.
    pub(super) fn offer(&mut self, key: WorkerKey, services: Vec<ServiceOffer>) {
        let services = by_name(services);
        let Some(worker) = self.workers.get_mut(&key).filter(|worker| worker.services != services) else { return };
        let entered = self.index.enter(&services);
        self.index.place(&worker.variants, &worker.filed.standing, &Standing::default());
        self.index.leave(&worker.variants);
        // The default means that the worker is in no table. Settling it later adds it, and reports its free slots.
        worker.filed.standing = Standing::default();
        worker.variants = entered;
        worker.services = services;
    }

    /// Assigns a link to this worker. Any other worker on the link loses it.
    pub(super) fn relink(&mut self, key: WorkerKey, link: LinkId) {
        if self.by_link.get(&link) == Some(&key) {
            return;
        }
        self.vacate(link, true);
        self.unlink(key, true);
        if let Some(worker) = self.workers.get_mut(&key) {
            worker.link = Some(link);
            if let Some(foreign) = worker.foreign_mut() {
                foreign.gone = None;
            }
            self.by_link.insert(link, key);
        }
    }

    /// Takes this link from its worker, if it has one. `stands`: the link itself is still open.
    pub(super) fn vacate(&mut self, link: LinkId, stands: bool) {
        if let Some(key) = self.key_on(link) {
            self.unlink(key, stands);
            self.settle(key);
        }
    }

    /// Takes the link from this worker. `stands`: the link itself is still open.
    fn unlink(&mut self, key: WorkerKey, stands: bool) {
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let Some(link) = worker.link.take() else { return };
        self.by_link.remove(&link);
        match worker.kind {
            Kind::Native(_) => self.native_unlinked(key),
            Kind::Foreign(_) => self.foreign_unlinked(key, stands),
        }
    }

    /// Closes a link that is not needed any more.
    pub(super) fn close(&mut self, link: LinkId) {
        self.give_back(link);
        self.vacate(link, false);
        self.out.push(Effect::Close { link });
    }

    /// Gives back the replies of a closed link.
    pub(super) fn give_back(&mut self, link: LinkId) {
        for attempt in self.ack_links.remove(&link).unwrap_or_default() {
            // The attempt stays in the table until it is recorded.
            let Some(acks) = self.ended.get_mut(&attempt) else { continue };
            for ack in acks.extract_if(.., |ack| ack.reply.link == link) {
                self.out.push(Effect::Unanswered { reply: ack.reply });
            }
        }
    }

    /// Removes a worker. Its attempts are lost.
    pub(super) fn remove(&mut self, key: WorkerKey, event: Option<EventKind>, reason: &str) {
        self.unlink(key, true);
        let Some(worker) = self.workers.remove(&key) else { return };
        self.by_id.remove(&worker.id);
        self.asking.remove(&key);
        self.guests.remove(&key);
        if worker.foreign().is_some_and(|foreign| matches!(foreign.call, Call::UnderWay { .. })) {
            self.out.notice(Notice::HangUp { worker: worker.id.clone() });
        }
        self.index.place(&worker.variants, &worker.filed.standing, &Standing::default());
        self.index.leave(&worker.variants);
        self.refile(key, &worker.filed, &Filed::default());
        if let Some(kind) = event {
            let had = match worker.running.len() {
                0 => String::new(),
                1 => "; it had 1 job".to_owned(),
                n => format!("; it had {n} jobs"),
            };
            let borrowed = worker.owner.as_ref().map_or(String::new(), |o| format!("; borrowed from {}", quote(o, 64)));
            let detail = format!("{}: {reason}{had}{borrowed}", worker.name);
            self.out.notice(Notice::Gone { worker: worker.id.clone() });
            self.out.event(kind, Some(worker.id.clone()), detail);
        }
        let loss = match event {
            // The worker is a guest that left as it was told.
            _ if worker.owner.is_some() && worker.goes() => Loss::TakenAway,
            Some(EventKind::WorkerLeft) => Loss::HandedBack,
            _ => worker.loss_if_down(),
        };
        for (attempt, running) in worker.running.iter().filter(|(_, running)| !running.unwanted) {
            let loss = if running.gate.is_some() { Loss::TakenAway } else { loss };
            let reason = format!("worker {}: {reason}", worker.id);
            let worker = worker.id.clone();
            self.out.notice(Notice::Lost { attempt: attempt.clone(), worker, reason, loss });
        }
    }

    /// Updates the place of a changed worker in all tables.
    pub(super) fn settle(&mut self, key: WorkerKey) {
        self.follow_lone_attempt(key);
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let filed = Filed {
            standing: worker.standing(self.now),
            due: worker.due(self.timeout, self.now),
            left_behind: worker.is_left_behind().then_some((worker.host, worker.seen)),
        };
        if worker.filed == filed {
            return;
        }
        let old = std::mem::replace(&mut worker.filed, filed.clone());
        if old.standing != filed.standing {
            self.index.place(&worker.variants, &old.standing, &filed.standing);
            self.changed |= match (old.standing.idle, filed.standing.idle) {
                // A large job may fit now, although the worker had a free slot before.
                (Some((before, ..)), Some((busy, ..))) => busy < before && worker.stock().is_some(),
                (_, idle) => idle.is_some(),
            };
        }
        self.refile(key, &old, &filed);
        let Some((host, _)) = filed.left_behind else { return };
        let crowd = self.left_behind.get(&host).filter(|crowd| crowd.len() > MAX_LEFT_BEHIND);
        if let Some((_, longest_silent)) = crowd.and_then(SortedSet::first).copied() {
            self.remove(longest_silent, None, "too many names from its host");
        }
    }

    /// Postpones this until the tables are read or the input ends, because attempts often come in rows.
    pub(super) fn settle_later(&mut self, key: WorkerKey) {
        if let Some(worker) = self.workers.get_mut(&key)
            && !std::mem::replace(&mut worker.loose, true)
        {
            self.loose.push(key);
        }
    }

    /// Settles all postponed workers.
    pub fn settle_loose(&mut self) {
        while let Some(key) = self.loose.pop() {
            if let Some(worker) = self.workers.get_mut(&key) {
                worker.loose = false;
                self.settle(key);
            }
        }
    }

    fn refile(&mut self, key: WorkerKey, old: &Filed, new: &Filed) {
        if old.due != new.due {
            if let Some(due) = old.due {
                self.timers.remove(&(due, key));
            }
            self.timers.extend(new.due.map(|due| (due, key)));
        }
        if old.left_behind != new.left_behind {
            if let Some((host, seen)) = old.left_behind
                && let Some(crowd) = self.left_behind.get_mut(&host)
            {
                crowd.remove(&(seen, key));
                if crowd.is_empty() {
                    self.left_behind.remove(&host);
                }
            }
            if let Some((host, seen)) = new.left_behind {
                self.left_behind.entry(host).or_default().insert((seen, key));
            }
        }
    }

    /// Panics if the tables contradict each other.
    pub(super) fn check_tables(&self) {
        self.index.check_invariants();
        assert!(self.workers.len() <= MAX_WORKERS);
        assert_eq!(self.by_id.len(), self.workers.len());
        assert_eq!(self.by_link.len(), self.workers.values().filter(|worker| worker.link.is_some()).count());
        let mut calls = 0;
        for (key, worker) in &self.workers {
            assert_eq!(self.by_id.get(&worker.id), Some(key));
            assert!(worker.link.is_none_or(|link| self.by_link.get(&link) == Some(key)), "{worker:?}");
            // An overdue change is only applied at the next tick.
            assert!(!worker.loose || self.loose.contains(key), "the worker would never be settled");
            if !worker.loose && worker.filed.due.is_none_or(|due| due > self.now) {
                assert_eq!(worker.filed.standing, worker.standing(self.now), "the tables are out of date: {worker:?}");
                assert_eq!(worker.filed.due, worker.due(self.timeout, self.now), "{worker:?}");
            }
            assert!(worker.filed.due.is_none_or(|due| self.timers.contains(&(due, *key))));
            assert!(worker.variants.len() == worker.services.len());
            match &worker.kind {
                Kind::Native(native) => {
                    assert!(worker.running.values().all(|running| !running.unwanted), "its slot is freed at once");
                    assert!(native.calls.iter().all(|call| self.calls.get(call) == Some(key)));
                    assert!(worker.link.is_some() || (native.calls.is_empty() && native.welcome.is_none()));
                    calls += native.calls.len();
                }
                Kind::Foreign(foreign) => {
                    let working = matches!(foreign.stage, Stage::Working { .. });
                    assert_eq!(worker.running.len(), usize::from(working), "one job while it works: {worker:?}");
                    let asking =
                        matches!(&foreign.stage, Stage::Asking { reply, .. } if worker.link == Some(reply.link));
                    assert_eq!(self.asking.contains(key), asking);
                    assert!(asking || !matches!(foreign.stage, Stage::Asking { .. }));
                }
            }
        }
        assert_eq!(self.calls.len(), calls);
        assert!(
            self.pushed.values().all(|(worker, _)| !self.by_id.contains_key(worker)),
            "a worker that was sent away is still here"
        );
        assert!(self.asking.iter().all(|key| self.workers.contains_key(key)));
        assert_eq!(self.timers.len(), self.workers.values().filter(|worker| worker.filed.due.is_some()).count());
        let crowds: usize = self.left_behind.values().map(SortedSet::len).sum();
        assert_eq!(crowds, self.workers.values().filter(|worker| worker.is_left_behind()).count());
        for (attempt, acks) in &self.ended {
            let linked = |ack: &Ack| self.ack_links.get(&ack.reply.link).is_some_and(|all| all.contains(attempt));
            assert!(acks.iter().all(linked), "closing the link would not return the reply");
        }
    }
}
