//! The farm's tables: workers by id and by link, and their entries in the service index.
//!
//! A *dormant* worker is a third-party one with neither a link nor a job.
//!
//! Every change to a worker must end with [`Farm::reindex`], which updates its entries in all tables.

use std::collections::BTreeSet;
use std::net::IpAddr;

use mutirao_state_machine::LinkId;
use mutirao_state_machine::attempts::AttemptLoss;
use mutirao_state_machine::ring_map::RingMap;
use mutirao_wire::{EventKind, ServerId, ServiceOffer, quote};

use super::index::{IndexedStatus, merge_by_name};
use super::quarantine::WorkerFailureStats;
use super::state_machine::{Farm, PendingAck};
use super::worker::{FarmWorker, IndexedState, ThirdPartyStage, WorkerKind};
use super::{FarmEffect, FarmNotice, MAX_DORMANT_PER_HOST, MAX_WORKERS, WorkerKey};

impl Farm {
    pub(super) fn key_of(&self, id: &ServerId) -> Option<WorkerKey> {
        self.by_id.get(id).copied()
    }

    pub fn get(&self, id: &ServerId) -> Option<&FarmWorker> {
        self.workers.get(self.by_id.get(id)?)
    }

    pub(super) fn key_on(&self, link: LinkId) -> Option<WorkerKey> {
        self.by_link.get(&link).copied()
    }

    /// Updates a worker's last-seen time.
    pub(super) fn touch(&mut self, key: WorkerKey) {
        if let Some(worker) = self.workers.get_mut(&key) {
            worker.last_seen = self.now;
        }
        self.reindex(key);
    }

    /// Adds a worker, initially without a link. Returns `None` if the farm is full.
    pub(super) fn join(
        &mut self,
        id: ServerId,
        name: String,
        owner: Option<String>,
        host: IpAddr,
        kind: WorkerKind,
    ) -> Option<WorkerKey> {
        if self.workers.len() >= MAX_WORKERS {
            // The farm is full, so evict a dormant worker to make space.
            let same_host = self.dormant.values().max_by_key(|same_host| same_host.len());
            let longest_silent = same_host.and_then(|same_host| same_host.first()).map(|(_, key)| *key);
            self.remove(longest_silent?, None, "this master has too many workers");
        }
        // Forget any move command pushed to this worker. Since it is sending messages, it either never left or has come
        // back.
        self.pushed_moves.retain(|_, (pushed, _)| *pushed != id);
        let key = WorkerKey(self.next_key);
        self.next_key += 1;
        let worker = FarmWorker {
            key,
            id: id.clone(),
            name,
            owner,
            host,
            link: None,
            services: Vec::new(),
            variants: Vec::new(),
            last_seen: self.now,
            done: 0,
            failed: 0,
            last_job_seq: 0,
            running: RingMap::default(),
            failure_stats: WorkerFailureStats::default(),
            kind,
            reserved: false,
            drained: self.drained.contains(&id),
            pending_move: None,
            indexed: IndexedState::default(),
            is_dirty: false,
        };
        self.by_id.insert(id, key);
        self.workers.insert(key, worker);
        Some(key)
    }

    pub(super) fn set_services(&mut self, key: WorkerKey, services: Vec<ServiceOffer>) {
        let services = merge_by_name(services);
        let Some(worker) = self.workers.get_mut(&key).filter(|worker| worker.services != services) else { return };
        let entered = self.index.add_worker(&services);
        self.index.update_status(&worker.variants, &worker.indexed.status, &IndexedStatus::default());
        self.index.remove_worker(&worker.variants);
        // The default status records that the worker is in none of the index's sets. The next reindex inserts it under
        // its new services, and reports its free slots.
        worker.indexed.status = IndexedStatus::default();
        worker.variants = entered;
        worker.services = services;
    }

    /// Assigns a link to this worker. Any other worker on the link loses it.
    pub(super) fn relink(&mut self, key: WorkerKey, link: LinkId) {
        if self.by_link.get(&link) == Some(&key) {
            return;
        }
        self.detach_link(link, true);
        self.unlink(key, true);
        if let Some(worker) = self.workers.get_mut(&key) {
            worker.link = Some(link);
            if let Some(third_party) = worker.third_party_mut() {
                third_party.disconnected_at = None;
            }
            self.by_link.insert(link, key);
        }
    }

    /// Detaches this link from its worker, if it has one. `is_still_open` is false if the connection has closed.
    pub(super) fn detach_link(&mut self, link: LinkId, is_still_open: bool) {
        if let Some(key) = self.key_on(link) {
            self.unlink(key, is_still_open);
            self.reindex(key);
        }
    }

    /// Detaches this worker from its link. `is_still_open` is false if the connection has closed.
    fn unlink(&mut self, key: WorkerKey, is_still_open: bool) {
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let Some(link) = worker.link.take() else { return };
        self.by_link.remove(&link);
        match worker.kind {
            WorkerKind::Native(_) => self.on_native_unlinked(key),
            WorkerKind::ThirdParty(_) => self.on_third_party_unlinked(key, is_still_open),
        }
    }

    /// Closes a link that is not needed any more.
    pub(super) fn close(&mut self, link: LinkId) {
        self.release_replies(link);
        self.detach_link(link, false);
        self.out.push(FarmEffect::Close { link });
    }

    /// Drops the pending ACK replies of a closed link.
    pub(super) fn release_replies(&mut self, link: LinkId) {
        for attempt in self.ack_links.remove(&link).unwrap_or_default() {
            // Keep the attempt's entry until its result is durable.
            let Some(acks) = self.pending_acks.get_mut(&attempt) else { continue };
            for ack in acks.extract_if(.., |ack| ack.reply.link == link) {
                self.out.push(FarmEffect::Unanswered { reply: ack.reply });
            }
        }
    }

    /// Removes a worker. Its attempts are lost.
    pub(super) fn remove(&mut self, key: WorkerKey, event: Option<EventKind>, reason: &str) {
        self.unlink(key, true);
        let Some(worker) = self.workers.remove(&key) else { return };
        self.by_id.remove(&worker.id);
        self.awaiting_work.remove(&key);
        self.borrowed.remove(&key);
        if worker.is_connecting_for_move() {
            self.out.notice(FarmNotice::Disconnect { worker: worker.id.clone() });
        }
        self.index.update_status(&worker.variants, &worker.indexed.status, &IndexedStatus::default());
        self.index.remove_worker(&worker.variants);
        self.update_timers(key, &worker.indexed, &IndexedState::default());
        if let Some(kind) = event {
            let had = match worker.running.len() {
                0 => String::new(),
                1 => "; it had 1 job".to_owned(),
                n => format!("; it had {n} jobs"),
            };
            let borrowed = worker.owner.as_ref().map_or(String::new(), |o| format!("; borrowed from {}", quote(o, 64)));
            let detail = format!("{}: {reason}{had}{borrowed}", worker.name);
            self.out.notice(FarmNotice::WorkerRemoved { worker: worker.id.clone() });
            self.out.event(kind, Some(worker.id.clone()), worker.event_facts().with_text(detail));
        }
        let loss = match event {
            // A borrowed worker has left as ordered.
            _ if worker.owner.is_some() && worker.is_leaving() => AttemptLoss::Preempted,
            Some(EventKind::WorkerLeft) => AttemptLoss::HandedBack,
            _ => worker.loss_if_down(),
        };
        for (attempt, running) in worker.running.iter().filter(|(_, running)| !running.unwanted) {
            let loss = if running.gate.is_some() { AttemptLoss::Preempted } else { loss };
            let reason = format!("worker {}: {reason}", worker.id);
            let worker = worker.id.clone();
            self.out.notice(FarmNotice::Lost { attempt: attempt.clone(), worker, reason, loss });
        }
        for (attempt, ..) in worker.native().iter().flat_map(|native| &native.successors) {
            self.out.notice(super::successors::lost_successor(attempt.clone(), worker.id.clone()));
        }
    }

    /// Updates all table entries of a worker that has changed.
    pub(super) fn reindex(&mut self, key: WorkerKey) {
        self.update_exclusive_attempt(key);
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let indexed = IndexedState {
            status: worker.index_status(self.now),
            due: worker.next_deadline(self.timeout, self.now),
            dormant: worker.is_dormant().then_some((worker.host, worker.last_seen)),
        };
        if worker.indexed == indexed {
            return;
        }
        let old = std::mem::replace(&mut worker.indexed, indexed.clone());
        if old.status != indexed.status {
            self.index.update_status(&worker.variants, &old.status, &indexed.status);
            self.changed |= match (old.status.idle, indexed.status.idle) {
                // The worker already had a free slot, but a drop in its load still matters: a job that needs more
                // resources may now fit.
                (Some((before, ..)), Some((busy, ..))) => busy < before && worker.resources().is_some(),
                (_, idle) => idle.is_some(),
            };
        }
        self.update_timers(key, &old, &indexed);
        let Some((host, _)) = indexed.dormant else { return };
        let same_host = self.dormant.get(&host).filter(|same_host| same_host.len() > MAX_DORMANT_PER_HOST);
        if let Some((_, longest_silent)) = same_host.and_then(BTreeSet::first).copied() {
            self.remove(
                longest_silent,
                None,
                "forgotten, because this master lists too many disconnected workers from the same host",
            );
        }
    }

    /// Defers reindexing a worker until the tables are read or the input ends, because attempts often arrive in bursts.
    pub(super) fn mark_dirty(&mut self, key: WorkerKey) {
        if let Some(worker) = self.workers.get_mut(&key)
            && !std::mem::replace(&mut worker.is_dirty, true)
        {
            self.dirty.push(key);
        }
    }

    /// Reindexes all workers that are marked dirty.
    pub fn reindex_dirty(&mut self) {
        while let Some(key) = self.dirty.pop() {
            if let Some(worker) = self.workers.get_mut(&key) {
                worker.is_dirty = false;
                self.reindex(key);
            }
        }
    }

    fn update_timers(&mut self, key: WorkerKey, old: &IndexedState, new: &IndexedState) {
        if old.due != new.due {
            if let Some(due) = old.due {
                self.timers.remove(&(due, key));
            }
            self.timers.extend(new.due.map(|due| (due, key)));
        }
        if old.dormant != new.dormant {
            if let Some((host, seen)) = old.dormant
                && let Some(same_host) = self.dormant.get_mut(&host)
            {
                same_host.remove(&(seen, key));
                if same_host.is_empty() {
                    self.dormant.remove(&host);
                }
            }
            if let Some((host, seen)) = new.dormant {
                self.dormant.entry(host).or_default().insert((seen, key));
            }
        }
    }

    /// Panics if the tables are inconsistent.
    pub(super) fn check_tables(&self) {
        self.index.check_invariants();
        assert!(self.workers.len() <= MAX_WORKERS);
        assert_eq!(self.by_id.len(), self.workers.len());
        assert_eq!(self.by_link.len(), self.workers.values().filter(|worker| worker.link.is_some()).count());
        let mut calls = 0;
        for (key, worker) in &self.workers {
            assert_eq!(self.by_id.get(&worker.id), Some(key));
            assert!(worker.link.is_none_or(|link| self.by_link.get(&link) == Some(key)), "{worker:?}");
            // A worker whose timer has expired is reindexed only at the next tick, so its entries may be stale.
            assert!(!worker.is_dirty || self.dirty.contains(key), "the worker would never be settled");
            if !worker.is_dirty && worker.indexed.due.is_none_or(|due| due > self.now) {
                assert_eq!(
                    worker.indexed.status,
                    worker.index_status(self.now),
                    "the tables are out of date: {worker:?}"
                );
                assert_eq!(worker.indexed.due, worker.next_deadline(self.timeout, self.now), "{worker:?}");
            }
            assert!(worker.indexed.due.is_none_or(|due| self.timers.contains(&(due, *key))));
            assert!(worker.variants.len() == worker.services.len());
            match &worker.kind {
                WorkerKind::Native(native) => {
                    assert!(worker.running.values().all(|running| !running.unwanted), "its slot is freed at once");
                    assert!(native.calls.iter().all(|call| self.calls.get(call) == Some(key)));
                    assert!(worker.link.is_some() || (native.calls.is_empty() && native.welcome.is_none()));
                    calls += native.calls.len();
                }
                WorkerKind::ThirdParty(third_party) => {
                    let working = matches!(third_party.stage, ThirdPartyStage::Working { .. });
                    assert_eq!(worker.running.len(), usize::from(working), "one job while it works: {worker:?}");
                    let asking = matches!(&third_party.stage, ThirdPartyStage::Requesting { reply, .. } if worker.link == Some(reply.link));
                    assert_eq!(self.awaiting_work.contains(key), asking);
                    assert!(asking || !matches!(third_party.stage, ThirdPartyStage::Requesting { .. }));
                }
            }
        }
        assert_eq!(self.calls.len(), calls);
        assert!(
            self.pushed_moves.values().all(|(worker, _)| !self.by_id.contains_key(worker)),
            "a worker that was sent away is still here"
        );
        assert!(self.awaiting_work.iter().all(|key| self.workers.contains_key(key)));
        assert_eq!(self.timers.len(), self.workers.values().filter(|worker| worker.indexed.due.is_some()).count());
        let dormant_count: usize = self.dormant.values().map(BTreeSet::len).sum();
        assert_eq!(dormant_count, self.workers.values().filter(|worker| worker.is_dormant()).count());
        for (attempt, acks) in &self.pending_acks {
            let linked =
                |ack: &PendingAck| self.ack_links.get(&ack.reply.link).is_some_and(|all| all.contains(attempt));
            assert!(acks.iter().all(linked), "closing the link would not return the reply");
        }
    }
}
