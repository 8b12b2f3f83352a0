//! Tracks third-party masters that ignore heartbeats, but whose other activity shows that they are working.
//!
//! Such a master is shown as ALIVE until it refuses a connection. A worker keeps its heartbeat connection open, because
//! many masters do not notice a closed connection and keep pushing tasks into it.

use std::time::Duration;

use mutirao_wire::Address;

use super::Registry;
use crate::peer::RegistryPeer;

/// How many alternative heartbeat formats a worker tries, each on a new connection, before it keeps the last connection
/// open.
pub(super) const MAX_ALTERNATE_FORMS: u32 = 2;

/// A worker treats an unrecognised line as a heartbeat answer only within this time, because idle masters also send
/// such lines unprompted.
pub(super) const PROMPT_REPLY_WINDOW: Duration = Duration::from_secs(1);

impl Registry {
    /// Records that the peer at this address works, although it may answer no heartbeat. `activity` is the reason that
    /// users see, such as "serves this worker".
    pub fn record_activity(&mut self, address: &Address, activity: &'static str) {
        if let Some(key) = self.find(|peer| peer.address == *address) {
            self.with_row(key, |peer, _| peer.activity = Some(activity));
        }
    }

    /// Keeps the connections to this master open even without answers, because it pushes tasks.
    pub fn keep_connection_to(&mut self, address: &Address) {
        if let Some(key) = self.find(|peer| peer.address == *address) {
            self.with_row(key, |peer, _| peer.keep_connection());
        }
    }
}

impl RegistryPeer {
    pub(super) fn keep_connection(&mut self) {
        if self.has_no_presence() {
            self.pushes = true;
            self.heartbeat.keep_open();
        }
    }

    /// Whether the peer may mistake the heartbeat connection for a worker's, and push tasks into it.
    pub(super) fn may_push_here(&self, is_master: bool) -> bool {
        let may_seem_a_worker = !is_master && self.may_send_worker_id() && !self.has_answered_alive;
        may_seem_a_worker || (self.pushes && self.has_no_presence())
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

    /// Runs a worker's registry for a minute against a master that accepts connections but never answers. Returns the
    /// registry and the number of connections opened.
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
                    registry.on_opened(link, "10.0.0.2:40000".parse().unwrap(), master().socket().unwrap(), now);
                    assert!(!registry.row_on(link).unwrap().may_send_worker_id());
                }
            }
        }
        (registry, connections)
    }

    #[test]
    fn a_worker_leaves_no_closed_connections_at_a_master_that_pushes_tasks() {
        assert!(watch_silent_master(|_| ()).1 > 5, "nothing shows that this one works");
        assert_eq!(
            watch_silent_master(|registry| registry.record_activity(&master(), "works")).1,
            3,
            "one for each form"
        );
        assert_eq!(watch_silent_master(|registry| registry.keep_connection_to(&master())).1, 1);
    }

    #[test]
    fn a_master_that_works_is_alive_without_answers_until_it_refuses_a_connection() {
        let (mut registry, _) =
            watch_silent_master(|registry| registry.record_activity(&master(), "serves this worker"));
        let now = Time::ZERO + Duration::from_secs(60);
        let entry = registry.view(now).remove(0);
        assert_eq!(entry.status, Status::Alive);
        assert_eq!(entry.reason, "the peer does not answer heartbeats, but it serves this worker");
        let link = *registry.by_link.keys().next().unwrap();
        registry.on_connect_failed(link, "connection refused".to_owned(), now);
        assert_eq!(registry.view(now)[0].status, Status::Unknown);
    }
}
