//! Stores revocations, and passes them on over all connections that have proved the secret.
//!
//! Nodes exchange their whole lists when they connect, so one that was away catches up. The asker gets its answer when
//! the list is on the disk of this node.
//!
//! Two clusters may have the same secret. So a master that has opened a connection neither sends nor applies
//! revocations on it until its core treats the other side as one of the cluster.

use std::mem::{replace, take};

use mutirao_auth::Rights;
use mutirao_os::wall_clock;
use mutirao_state_machine::LinkId;
use mutirao_store::{Dir, revocations};
use mutirao_wire::gossip::Request;
use mutirao_wire::{Auth, Body, ErrorAnswer, ErrorCode, Message, Role};

use super::Asker;
use crate::LOG;
use crate::event_loop::subjects::Gate;

/// The writes of the list. One runs at a time, and changes in the meantime share the next.
#[derive(Default)]
pub(super) struct Saves {
    dir: Option<Dir>,
    is_running: bool,
    is_due: bool,
    /// The answers that wait for the next write.
    waiting: Vec<(Asker, Body)>,
}

impl Saves {
    pub(super) fn new(dir: Option<Dir>) -> Saves {
        Saves { dir, ..Saves::default() }
    }
}

fn revoked(id: &str, expires: Option<u64>) -> Message {
    Message::plain(Body::Auth(Box::new(Auth::Revoked { token_id: id.to_owned(), expires })))
}

impl Gate<'_> {
    /// Takes a revocation that another node has passed on.
    pub(super) fn take_revocation(&mut self, from: LinkId, id: &str, expires: Option<u64>) -> Result<(), ErrorAnswer> {
        let access = self.sockets.connections.find(from).and_then(|slot| self.access_of(slot));
        match access.and_then(|access| access.withheld.as_mut()) {
            Some(withheld) => withheld.add(id, expires, wall_clock().as_secs()).map(drop),
            None => self.revoke(Some(from), id, expires),
        }
    }

    /// Begins to exchange revocations on a link if the core sends such a message only within its cluster.
    pub(super) fn trust_if_member(&mut self, link: LinkId, sent: &Body) {
        let is_for_member = match sent {
            Body::Heartbeat(heartbeat) => heartbeat.presence.as_ref().is_some_and(|it| it.role == Role::Master),
            Body::Gossip(request) => matches!(**request, Request::Pull(_)),
            Body::Replicate(_) => true,
            _ => false,
        };
        let Some(slot) = is_for_member.then(|| self.sockets.connections.find(link)).flatten() else { return };
        let Some(access) = self.access_of(slot) else { return };
        let Some(withheld) = access.withheld.take() else { return };
        if access.rights == Rights::All {
            self.share_revocations(slot);
        }
        for (id, expires) in withheld.iter() {
            if let Err(error) = self.revoke(Some(link), id, *expires) {
                log::warn!(target: LOG, "{}", error.detail);
            }
        }
    }

    /// Revokes a token, ends its connections, and tells the other nodes. `from`: where the revocation came from.
    pub(crate) fn revoke(&mut self, from: Option<LinkId>, id: &str, expires: Option<u64>) -> Result<(), ErrorAnswer> {
        if !self.access.authority.revoked.add(id, expires, wall_clock().as_secs())? {
            return Ok(());
        }
        log::info!(target: LOG, "the token with the id {} is revoked", mutirao_wire::quote(id, 36));
        let others = self.sockets.connections.iter().filter(|(_, connection)| Some(connection.link) != from);
        let others = others.filter_map(|(_, it)| Some((it.link, it.access.as_ref()?)));
        let others = others.map(|(link, access)| (link, access.rights == Rights::All && access.withheld.is_none()));
        for (link, is_node) in others.collect::<Vec<_>>() {
            if is_node {
                self.writer().send(link, &revoked(id, expires));
            } else if self.expel_if_invalid(link) && self.access.people.is_lab {
                self.core.tell(mutirao_core::CoreInput::Revoked(link), self.scheduler.now);
            }
        }
        self.save_revocations(None);
        Ok(())
    }

    /// Sends the whole list to a node that has just proved the secret.
    pub(super) fn share_revocations(&mut self, slot: usize) {
        let Some(link) = self.sockets.connections.get(slot).map(|connection| connection.link) else { return };
        let all: Vec<Message> =
            self.access.authority.revoked.iter().map(|(id, expires)| revoked(id, *expires)).collect();
        for message in all.iter() {
            self.writer().send(link, message);
        }
    }

    /// Writes the list, and sends `answer` after that.
    pub(super) fn save_revocations(&mut self, answer: Option<(Asker, Body)>) {
        let saves = &mut self.access.saves;
        saves.waiting.extend(answer);
        saves.is_due = replace(&mut saves.is_running, true);
        if saves.is_due {
            return;
        }
        let dir = saves.dir.clone();
        let waiting = take(&mut saves.waiting);
        let list = self.access.authority.revoked.clone();
        self.scheduler.in_background(
            move || dir.map_or(Ok(()), |dir| revocations::save(&dir, list)),
            move |reactor, saved| {
                let saved = saved.map_err(|error| {
                    let detail = format!("the token is revoked, but a restart of this node may undo that: {error}");
                    log::warn!(target: LOG, "{detail}");
                    ErrorAnswer::new("AUTH", ErrorCode::StoreFailed, detail)
                });
                let mut gate = reactor.gate();
                for (asker, answer) in waiting {
                    gate.reply(&asker, saved.clone().map(|()| Some(answer)));
                }
                gate.access.saves.is_running = false;
                if gate.access.saves.is_due {
                    gate.save_revocations(None);
                }
            },
        );
    }
}
