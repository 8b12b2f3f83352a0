//! Stores revocations, and passes them on over all connections that have proved the secret.
//!
//! Nodes exchange their whole lists when they connect, so one that was away catches up. The asker gets its answer when the
//! list is on the disk of this node.

use std::mem::{replace, take};

use mutirao_auth::Rights;
use mutirao_machine::LinkId;
use mutirao_store::{Dir, revocations};
use mutirao_wire::{Auth, Body, ErrorAnswer, ErrorCode, Message};

use super::Asker;
use crate::LOG;
use crate::event_loop::clock::wall_clock;
use crate::event_loop::reactor::Reactor;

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

impl Reactor {
    /// Revokes a token, ends its connections, and tells the other nodes. `from`: where the revocation came from.
    pub(super) fn revoke(&mut self, from: LinkId, id: &str, expires: Option<u64>) -> Result<(), ErrorAnswer> {
        if !self.guard.authority.revoked.add(id, expires, wall_clock().as_secs())? {
            return Ok(());
        }
        log::info!(target: LOG, "the token with the id {} is revoked", mutirao_wire::quote(id, 36));
        let others = self.connections.iter().filter(|(_, connection)| connection.link != from);
        let others = others.filter_map(|(_, it)| Some((it.link, it.access.as_ref()?.rights == Rights::All)));
        for (link, is_node) in others.collect::<Vec<_>>() {
            if is_node { self.send(link, &revoked(id, expires)) } else { self.expel_if_invalid(link) }
        }
        self.save_revocations(None);
        Ok(())
    }

    /// Sends the whole list to a node that has just proved the secret.
    pub(super) fn share_revocations(&mut self, slot: usize) {
        let Some(link) = self.connections.get(slot).map(|connection| connection.link) else { return };
        let all: Vec<Message> =
            self.guard.authority.revoked.iter().map(|(id, expires)| revoked(id, *expires)).collect();
        all.iter().for_each(|message| self.send(link, message));
    }

    /// Writes the list, and sends `answer` after that.
    pub(super) fn save_revocations(&mut self, answer: Option<(Asker, Body)>) {
        let saves = &mut self.guard.saves;
        saves.waiting.extend(answer);
        saves.is_due = replace(&mut saves.is_running, true);
        if saves.is_due {
            return;
        }
        let (dir, waiting, list) = (saves.dir.clone(), take(&mut saves.waiting), self.guard.authority.revoked.clone());
        self.in_background(
            move || dir.map_or(Ok(()), |dir| revocations::save(&dir, list)),
            move |reactor, saved| {
                let saved = saved.map_err(|error| {
                    let detail = format!("the token is revoked, but a restart of this node may undo that: {error}");
                    log::warn!(target: LOG, "{detail}");
                    ErrorAnswer::new("AUTH", ErrorCode::StoreFailed, detail)
                });
                for (asker, answer) in waiting {
                    reactor.reply(&asker, saved.clone().map(|()| Some(answer)));
                }
                reactor.guard.saves.is_running = false;
                if reactor.guard.saves.is_due {
                    reactor.save_revocations(None);
                }
            },
        );
    }
}
