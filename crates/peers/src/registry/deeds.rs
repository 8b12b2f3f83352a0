//! Foreign masters that answer no heartbeats, but show in other ways that they work.
//!
//! Such a master is shown as ALIVE until it refuses a connection. A worker keeps its connection for heartbeats to it
//! open, because many masters do not notice a closed connection and go on pushing tasks into it.

use std::time::Duration;

use mutirao_wire::Address;

use super::Registry;
use crate::peer::Peer;

/// How many other forms of the heartbeat a worker tries, each on a new connection, before it keeps the last one.
pub(super) const OTHER_FORMS: u32 = 2;

/// A worker takes an unknown line for the answer to its heartbeat only within this time. Idle masters send such lines
/// of their own accord.
pub(super) const PROMPT: Duration = Duration::from_secs(1);

impl Registry {
    /// Records that the peer at this address works, although it may answer no heartbeat. `deed` is the reason that
    /// users see, such as "serves this worker".
    pub fn saw(&mut self, address: &Address, deed: &'static str) {
        if let Some(key) = self.find(|peer| peer.address == *address) {
            self.on_row(key, |peer, _| peer.deed = Some(deed));
        }
    }

    /// The master at this address pushes tasks, so this node closes no connection to it for want of an answer.
    pub fn keep_connection_to(&mut self, address: &Address) {
        if let Some(key) = self.find(|peer| peer.address == *address) {
            self.on_row(key, |peer, _| peer.keep_connection());
        }
    }
}

impl Peer {
    pub(super) fn keep_connection(&mut self) {
        if self.is_stranger() {
            self.pushes = true;
            self.beat.be_patient();
        }
    }

    /// Whether it may take the connection for heartbeats for that of a worker, and push tasks into it.
    pub(super) fn may_push_here(&self, is_called_by_master: bool) -> bool {
        let is_named_in_vain = !is_called_by_master && self.may_hear_worker() && !self.has_said_alive;
        is_named_in_vain || (self.pushes && self.is_stranger())
    }
}

#[cfg(test)]
mod tests {
    use mutirao_state_machine::{Config, Effect, Output, StateMachine};
    use mutirao_wire::time::Time;
    use mutirao_wire::{Role, ServerId, Status};

    use super::*;

    fn master() -> Address {
        "10.0.0.1:9101".parse().unwrap()
    }

    /// The registry of a worker whose master accepts connections and says nothing, and how many it opens in a minute.
    fn watch_silent_master(prepare: impl Fn(&mut Registry)) -> (Registry, usize) {
        let config = Config { role: Role::Worker, ..Config::default() };
        let mut registry = Registry::new(&config, ServerId::new("W").unwrap(), 1, Time::ZERO);
        registry.watch(&master(), Time::ZERO);
        prepare(&mut registry);
        let mut connections = 0;
        for second in 0..60 {
            let now = Time::ZERO + Duration::from_secs(second);
            registry.tick(now);
            while let Some(effect) = registry.poll_effect() {
                if let Effect::Output(Output::Open { link, .. }) = effect {
                    connections += 1;
                    registry.opened(link, "10.0.0.2:40000".parse().unwrap(), master().socket().unwrap(), now);
                    assert!(!registry.row_on(link).unwrap().may_hear_worker());
                }
            }
        }
        (registry, connections)
    }

    #[test]
    fn a_worker_leaves_no_closed_connections_at_a_master_that_pushes_tasks() {
        assert!(watch_silent_master(|_| ()).1 > 5, "nothing shows that this one works");
        assert_eq!(watch_silent_master(|registry| registry.saw(&master(), "works")).1, 3, "one for each form");
        assert_eq!(watch_silent_master(|registry| registry.keep_connection_to(&master())).1, 1);
    }

    #[test]
    fn a_master_that_works_is_alive_without_answers_until_it_refuses_a_connection() {
        let (mut registry, _) = watch_silent_master(|registry| registry.saw(&master(), "serves this worker"));
        let now = Time::ZERO + Duration::from_secs(60);
        let entry = registry.view(now).remove(0);
        assert_eq!(entry.status, Status::Alive);
        assert_eq!(entry.reason, "it has answered no heartbeat, but it serves this worker");
        let link = *registry.by_link.keys().next().unwrap();
        registry.refused(link, "connection refused".to_owned(), now);
        assert_eq!(registry.view(now)[0].status, Status::Unknown);
    }
}
