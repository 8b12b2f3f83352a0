//! Persists token revocations, and forwards them to all peers that have authenticated with the cluster secret.
//!
//! Nodes exchange their whole lists when they connect, so one that was offline catches up. The requester gets its
//! answer when the list is on this node's disk.
//!
//! Two clusters may share a secret. A master therefore neither sends nor applies revocations on an outbound connection
//! until its core treats the peer as a member of the cluster.
//!
//! The holder of a revoked token learns of it when its next challenge is refused. Unlike an outage or an expiry, that
//! ends the work that it does for the cluster.

use std::mem::{replace, take};
use std::time::Duration;

use mutirao_auth::Rights;
use mutirao_core::Input;
use mutirao_os::wall_clock;
use mutirao_state_machine::LinkId;
use mutirao_store::{DataDir, revocations};
use mutirao_transport::TokenFile;
use mutirao_wire::cause::Cause;
use mutirao_wire::gossip::Request;
use mutirao_wire::{Auth, Body, Decoded, ErrorAnswer, ErrorCode, Message, Role};

use super::{AuthHandshake, ReplyTarget};
use crate::LOG;
use crate::event_loop::subjects::AccessGate;

/// How long a worker waits for a replacement of its revoked token. The new token may be in the file, but not read yet.
const REPLACEMENT_WAIT: Duration = Duration::from_secs(2);

/// Writes the revocation list. One write runs at a time, and changes made meanwhile share the next one.
#[derive(Default)]
pub(super) struct RevocationSaver {
    dir: Option<DataDir>,
    is_running: bool,
    is_due: bool,
    /// The answers to send once the next write completes.
    waiting: Vec<(ReplyTarget, Body)>,
}

impl RevocationSaver {
    pub(super) fn new(dir: Option<DataDir>) -> RevocationSaver {
        RevocationSaver { dir, ..RevocationSaver::default() }
    }
}

fn revoked_message(id: &str, expires: Option<u64>) -> Message {
    Message::plain(Body::Auth(Box::new(Auth::Revoked { token_id: id.to_owned(), expires })))
}

impl AccessGate<'_> {
    /// Handles a revocation forwarded by another node.
    pub(super) fn on_revocation(&mut self, from: LinkId, id: &str, expires: Option<u64>) -> Result<(), ErrorAnswer> {
        let access = self.sockets.connections.find(from).and_then(|slot| self.access_of(slot));
        match access.and_then(|access| access.deferred_revocations.as_mut()) {
            Some(deferred) => deferred.add(id, expires, wall_clock().as_secs()).map(drop),
            None => self.revoke(Some(from), id, expires),
        }
    }

    /// Starts exchanging revocations on a link if `sent` is a message that the core sends only to cluster members.
    pub(super) fn trust_if_member(&mut self, link: LinkId, sent: &Body) {
        let is_for_member = match sent {
            Body::Heartbeat(heartbeat) => heartbeat.presence.as_ref().is_some_and(|it| it.role == Role::Master),
            Body::Gossip(request) => matches!(**request, Request::Pull(_)),
            Body::Replicate(_) => true,
            _ => false,
        };
        let Some(slot) = is_for_member.then(|| self.sockets.connections.find(link)).flatten() else { return };
        let Some(access) = self.access_of(slot) else { return };
        let Some(deferred) = access.deferred_revocations.take() else { return };
        if access.rights == Rights::All {
            self.share_revocations(slot);
        }
        for (id, expires) in deferred.iter() {
            if let Err(error) = self.revoke(Some(link), id, *expires) {
                log::warn!(target: LOG, "{}", error.detail);
            }
        }
    }

    /// Revokes a token, closes the connections that use it, and notifies the other nodes. `from` is the link on which
    /// the revocation arrived.
    pub(crate) fn revoke(&mut self, from: Option<LinkId>, id: &str, expires: Option<u64>) -> Result<(), ErrorAnswer> {
        if !self.access.authority.revoked.add(id, expires, wall_clock().as_secs())? {
            return Ok(());
        }
        log::info!(target: LOG, "the token with the id {} is revoked", mutirao_wire::quote(id, 36));
        let others = self.sockets.connections.iter().filter(|(_, connection)| Some(connection.link) != from);
        let others = others.filter_map(|(_, it)| Some((it.link, it.access.as_ref()?)));
        let others =
            others.map(|(link, access)| (link, access.rights == Rights::All && access.deferred_revocations.is_none()));
        for (link, is_node) in others.collect::<Vec<_>>() {
            if is_node {
                self.writer().send(link, &revoked_message(id, expires));
            } else if self.disconnect_if_invalid(link) && self.access.batch_names.is_lab {
                self.core.pass_now(Input::Revoked(link), self.scheduler.now);
            }
        }
        self.save_revocations(None);
        Ok(())
    }

    /// Acts on a message that refuses this node's challenge because its token is revoked.
    pub(super) fn check_for_own_revocation(&mut self, slot: usize, decoded: &Decoded) {
        let Decoded::Message(Message { body: Body::Error(error), .. }) = decoded else { return };
        if error.task != "AUTH" || error.cause != Some(Cause::Revoked) {
            return;
        }
        let challenged = self.access_of(slot).filter(|it| matches!(it.handshake, AuthHandshake::Challenged(..)));
        let Some(token) = challenged.and_then(|access| access.credentials.token.clone()) else { return };
        if let Some(neighbour) = self.outbound_neighbour(slot) {
            let address = Box::new(self.access.neighbours[neighbour].address.clone());
            self.core.pass_now(Input::RevokedByNeighbour(address), self.scheduler.now);
        } else {
            self.access.revoked_token.get_or_insert((token, self.scheduler.now + REPLACEMENT_WAIT));
        }
    }

    /// Tells the core if this worker's token was revoked and has not been replaced in time. Returns whether it was.
    pub(crate) fn apply_own_revocation(&mut self) -> bool {
        let now = self.scheduler.now;
        let Some((revoked, _)) = self.access.revoked_token.take_if(|(_, due)| *due <= now) else { return false };
        let is_in_use = self.access.token.as_ref().map(TokenFile::token) == Some(revoked);
        if is_in_use {
            self.core.pass_now(Input::OwnTokenRevoked, now);
        }
        is_in_use
    }

    /// Sends the whole revocation list to a node that has just authenticated with the secret.
    pub(super) fn share_revocations(&mut self, slot: usize) {
        let Some(link) = self.sockets.connections.get(slot).map(|connection| connection.link) else { return };
        let all: Vec<Message> =
            self.access.authority.revoked.iter().map(|(id, expires)| revoked_message(id, *expires)).collect();
        for message in all.iter() {
            self.writer().send(link, message);
        }
    }

    /// Saves the revocation list in the background, and then sends `answer`.
    pub(super) fn save_revocations(&mut self, answer: Option<(ReplyTarget, Body)>) {
        let saver = &mut self.access.revocation_saver;
        saver.waiting.extend(answer);
        saver.is_due = replace(&mut saver.is_running, true);
        if saver.is_due {
            return;
        }
        let dir = saver.dir.clone();
        let waiting = take(&mut saver.waiting);
        let list = self.access.authority.revoked.clone();
        self.scheduler.in_background(
            move || dir.map_or(Ok(()), |dir| revocations::save(&dir, list)),
            move |reactor, saved| {
                let saved = saved.map_err(|error| {
                    let detail = format!(
                        "the token is revoked, but the revocation could not be saved, so a restart of this node \
                         may undo it: {error}"
                    );
                    log::warn!(target: LOG, "{detail}");
                    ErrorAnswer::new("AUTH", ErrorCode::StoreFailed, detail)
                });
                let mut gate = reactor.gate();
                for (requester, answer) in waiting {
                    gate.reply(&requester, saved.clone().map(|()| Some(answer)));
                }
                gate.access.revocation_saver.is_running = false;
                if gate.access.revocation_saver.is_due {
                    gate.save_revocations(None);
                }
            },
        );
    }
}
