//! Stands between the connections of a protected node and its core. The core sees only messages that their senders may
//! send, over lines and over HTTP alike. Others are answered `UNAUTHORIZED` or `FORBIDDEN` and change nothing.
//!
//! `handshake` authenticates connections between nodes, `neighbours` those with other clusters, and `revoke` stores and
//! spreads revocations. `users` keeps users apart. `renewal` follows credentials that change or expire.

mod handshake;
mod neighbours;
mod renewal;
mod revoke;
mod users;

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

pub(super) use handshake::Handshake;
use ipnet::IpNet;
use mutirao_auth::{Authority, Key, Revocations, Rights, unauthorized};
use mutirao_core::{CoreInput, CoreView, Forbidden};
use mutirao_state_machine::{LinkId, Output};
use mutirao_store::{Dir, revocations};
use mutirao_wire::course::{Payload, SUM_RANGE};
use mutirao_wire::gossip::Bits;
use mutirao_wire::slots::SlotMessage;
use mutirao_wire::{
    Auth, AuthAnswer, Body, ErrorAnswer, JobId, JobRef, JobView, Message, Permission, RequestId, Role, ServiceName,
    Turn,
};

pub use self::neighbours::NeighbourLogin;
use super::{Certificates, Security, TokenFile};
use crate::event_loop::clock::wall_clock;
use crate::event_loop::reactor::Reactor;

/// The security state of the event loop.
pub(super) struct AccessControl {
    /// Whether any connection can lack a permission. If not, messages are not checked.
    pub(super) is_active: bool,
    pub(super) authority: Authority,
    pub(super) certificates: Option<Certificates>,
    allow_open: Vec<IpNet>,
    /// The token of a worker that does not have the secret.
    token: Option<TokenFile>,
    neighbours: Vec<NeighbourLogin>,
    callers: renewal::Callers,
    saves: revoke::Saves,
    /// The accepted secrets, as of the last check of all connections.
    keys: Arc<[Key]>,
}

/// The security state of a line connection.
pub(super) struct Access {
    rights: Rights,
    /// The fingerprint of the secret that the other side has proved.
    proved: Option<Bits>,
    pub(super) handshake: Handshake,
    /// `Some` while a master does not know whether it has called its own cluster, with the revocations that have come.
    withheld: Option<Revocations>,
    shown: renewal::Shown,
}

/// Where the answer to a request goes.
#[derive(Clone)]
struct Asker {
    link: LinkId,
    turn: Option<Turn>,
    id: Option<RequestId>,
    task: &'static str,
}

impl AccessControl {
    /// Fails if the stored revocations cannot be read.
    pub(super) fn new(
        security: Security,
        logins: Vec<NeighbourLogin>,
        state_dir: Option<Dir>,
    ) -> io::Result<AccessControl> {
        let Security { secret, token, token_file, allow_open, certificates, .. } = security;
        let dir = state_dir.filter(|_| secret.is_some());
        let revoked = dir.as_ref().map(revocations::load).transpose()?.unwrap_or_default();
        let token = token.map(|token| token_file.map_or_else(|| TokenFile::follow(token, None), Ok)).transpose()?;
        let authority = Authority { secret, has_token: token.is_some(), revoked };
        let demands_tls = certificates.as_ref().is_some_and(Certificates::has_authority);
        let is_active = authority.is_protected() || demands_tls || !logins.is_empty();
        Ok(AccessControl {
            is_active,
            authority,
            certificates,
            allow_open,
            token,
            neighbours: logins,
            callers: renewal::Callers::default(),
            saves: revoke::Saves::new(dir),
            keys: Arc::default(),
        })
    }

    /// What a caller may do before it has shown a token.
    pub(super) fn basic_rights(&self, ip: IpAddr, encrypted: bool) -> Rights {
        let lacks_tls = !encrypted && self.certificates.as_ref().is_some_and(Certificates::has_authority);
        match (lacks_tls, self.authority.is_protected()) {
            (false, false) => Rights::All,
            _ if self.allow_open.iter().any(|net| net.contains(&ip.to_canonical())) => Rights::Open,
            (true, _) => Rights::Unencrypted,
            (false, true) => Rights::Anonymous,
        }
    }
}

impl Reactor {
    /// The security state of a line connection, which is made when it is first needed.
    fn access_of(&mut self, slot: usize) -> Option<&mut Access> {
        let connection = self.connections.get(slot)?;
        let is_unsure = connection.link.is_outbound() && self.node.view().config().role == Role::Master;
        Some(connection.access.get_or_insert_with(|| {
            let (encrypted, remote) = (connection.stream.is_encrypted(), connection.stream.socket().peer_addr());
            let rights = remote.map_or(Rights::Unencrypted, |remote| self.access.basic_rights(remote.ip(), encrypted));
            Box::new(Access {
                rights,
                proved: None,
                handshake: Handshake::None,
                withheld: is_unsure.then(Default::default),
                shown: renewal::Shown::default(),
            })
        }))
    }

    /// What a connection may do now.
    pub(super) fn rights(&mut self, slot: usize) -> Rights {
        match self.connections.get(slot).and_then(|connection| connection.http.as_ref()) {
            Some(session) => session.caller.rights.clone(),
            None => self.access_of(slot).map_or(Rights::Anonymous, |access| access.rights.clone()),
        }
    }

    /// Returns whether a message goes on to the core. If not, it is answered here.
    #[inline(never)]
    pub(super) fn admit(&mut self, slot: usize, turn: Option<Turn>, message: &mut Message) -> bool {
        let Some(link) = self.connections.get(slot).map(|connection| connection.link) else { return false };
        let (rights, now) = (self.rights(slot), wall_clock().as_secs());
        let asker = Asker { link, turn, id: message.id.clone(), task: message.body.task() };
        if let Err(error) = self.access.authority.recheck(&rights, now) {
            self.reply(&asker, Err(error));
            self.hang_up_later(slot, "its token is no longer valid");
            return false;
        }
        let is_protected = self.access.authority.is_protected();
        self.note_caller(slot, &message.body);
        users::sign(&rights, &mut message.body);
        let confine = |user| users::confine(&rights, user, &mut message.body, self.node.view(), self.now);
        let checked = match rights.user().map_or(Ok(None), confine) {
            Ok(Some(mut listing)) => {
                hide_results(&mut listing, &rights);
                self.reply(&asker, Ok(Some(listing)));
                return false;
            }
            Ok(None) => permits(&rights, &message.body, self.node.view()),
            Err(error) => Err(error),
        };
        let answer = match (checked, &mut message.body) {
            // Everybody gets an answer, but the core must not take a stranger for a peer.
            (Err(_), Body::Heartbeat(heartbeat)) => Ok(Some(self.node.view().heartbeat_answer(link, heartbeat))),
            (Err(_), Body::Piggyback(line)) if matches!(**line, mutirao_wire::Piggyback::Heartbeat(_)) => {
                Ok(Some(Body::NoTask))
            }
            (Err(_), Body::Error(_) | Body::HeartbeatAnswer(_) | Body::StatusAck(_)) => Ok(None),
            (Err(error), Body::Course(request)) => {
                let forbidden = Forbidden { link, turn, id: asker.id, request: (**request).clone(), error };
                self.pass_core_input(CoreInput::Forbidden(Box::new(forbidden)));
                return false;
            }
            (Err(error), _) => Err(error),
            (Ok(()), Body::Login(token)) if is_protected => match self.access.authority.check(token, now) {
                Ok(rights) => return self.grant(slot, rights, None),
                Err(error) => Err(error),
            },
            (Ok(()), Body::AuthQuestion) => Ok(Some(describe(&rights))),
            (Ok(()), Body::Auth(auth)) if is_protected => match &**auth {
                Auth::Challenge { nonce, claims, to } => self.challenged(slot, nonce, claims.as_deref(), to),
                Auth::Prove { proof } => self.proved(slot, proof),
                Auth::Revoked { token_id, expires } => self.take_revocation(link, token_id, *expires).map(|()| None),
                Auth::Revoke { token_id, expires } => match self.revoke(link, token_id, *expires) {
                    Ok(()) => {
                        self.save_revocations(Some((asker, describe(&rights))));
                        return false;
                    }
                    Err(error) => Err(error),
                },
            },
            (Ok(()), Body::WorkerWelcome(welcome)) if rights != Rights::All => {
                welcome.open = Some(true);
                return true;
            }
            (Ok(()), Body::Slots(message)) => {
                match (&mut **message, &rights) {
                    (SlotMessage::Hello(hello), Rights::Open) => hello.open = true,
                    (SlotMessage::Hello(_), Rights::Neighbour(Some(claims))) => {
                        self.pass_core_input(CoreInput::Neighbour(link, Box::new(neighbours::grant_of(claims))));
                    }
                    _ => {}
                }
                return true;
            }
            (Ok(()), Body::Error(_)) if matches!(rights, Rights::Neighbour(_)) => {
                // It must not pass for the answer to a request that went to somebody else.
                message.id = None;
                return true;
            }
            (Ok(()), _) => return true,
        };
        self.reply(&asker, answer);
        false
    }

    /// Gives rights to a line connection. Returns whether it still exists.
    fn grant(&mut self, slot: usize, rights: Rights, proved: Option<Bits>) -> bool {
        let (Some(access), is_node) = (self.access_of(slot), rights == Rights::All) else { return false };
        (access.rights, access.proved) = (rights, proved);
        if is_node && access.withheld.is_none() {
            self.share_revocations(slot);
        }
        true
    }

    fn reply(&mut self, asker: &Asker, answer: Result<Option<Body>, ErrorAnswer>) {
        let named = |error| Some(Body::Error(Box::new(ErrorAnswer { task: asker.task.to_owned(), ..error })));
        let message = answer.unwrap_or_else(named).map(|body| Message { id: asker.id.clone(), body });
        match (asker.link, asker.turn, message) {
            (link, Some(turn), message) => self.perform(Output::Answer { link, turn, message }),
            (link, None, Some(message)) => self.perform(Output::Send { link, message }),
            (_, None, None) => {}
        }
    }

    /// Removes from a list of jobs or batches what the client on this link could not ask for.
    pub(super) fn hide_results_from(&mut self, link: LinkId, page: &mut Body) {
        if let Some(slot) = self.connections.find(link).filter(|_| self.access.is_active) {
            let rights = self.rights(slot);
            hide_results(page, &rights);
            users::show(page, rights.user());
        }
    }

    /// Whether the client on this link may look at the cluster.
    pub(super) fn may_read(&mut self, link: LinkId) -> bool {
        !self.access.is_active
            || self.connections.find(link).is_some_and(|slot| self.rights(slot).has(Permission::Read))
    }

    /// Whether the client on this link must not get this message, which answers no request.
    pub(super) fn is_withheld(&mut self, link: LinkId, body: &Body) -> bool {
        let event = match body {
            Body::Event(event) => Some(event),
            Body::Incident(_) => None,
            _ => return false,
        };
        let rights = self.connections.find(link).map(|slot| self.rights(slot));
        let may_hear = |user| event.is_some_and(|event| users::may_hear(user, event, self.node.view()));
        rights.as_ref().and_then(Rights::user).is_some_and(|user| !may_hear(user))
    }

    /// Ends a line connection whose token has expired or was revoked, so that it gets no more events or jobs.
    pub(super) fn expel_if_invalid(&mut self, link: LinkId) {
        let Some(slot) = self.connections.find(link) else { return };
        let Some(access) = self.connections.get(slot).and_then(|connection| connection.access.as_ref()) else { return };
        if let Err(error) = self.access.authority.recheck(&access.rights, wall_clock().as_secs()) {
            self.send(link, &Message::plain(Body::Error(Box::new(error))));
            self.hang_up_later(slot, "its token is no longer valid");
        }
    }
}

/// Checks the permission of a message, and the method that it uses.
fn permits(rights: &Rights, body: &Body, node: CoreView<'_>) -> Result<(), ErrorAnswer> {
    match rights {
        Rights::All => return Ok(()),
        Rights::Neighbour(claims) => return neighbours::permits(claims.as_deref(), body),
        // `users::confine` has checked the task.
        Rights::User(_) => {}
        _ => rights.require(body.permission())?,
    }
    let method = |service: &ServiceName, name: &ServiceName| rights.require_method(service.as_str(), name.as_str());
    let job = |job: &JobRef| node.method_of(job).map_or(Ok(()), |(service, name)| method(service, name));
    match body {
        Body::Login(_) | Body::Auth(_) | Body::Doctor | Body::Disk(_) | Body::Expiry(_)
            if *rights == Rights::Unencrypted =>
        {
            rights.require(Permission::Read)
        }
        Body::Auth(_) if *rights == Rights::Open && body.permission() != Permission::Public => {
            Err(unauthorized("revoking needs an admin token, even with --allow-open"))
        }
        Body::Submit(_) | Body::SubmitWith(_) => body.as_submit().map_or(Ok(()), |submit| {
            method(&submit.service, &submit.method)?;
            // The jobs of an awaited batch may change, so they are checked when their outputs are sent.
            let after = if let Body::SubmitWith(with) = body { with.options.after.as_ref() } else { None };
            let ids = after.iter().flat_map(|after| &after.names).filter_map(|name| JobId::new(name.as_str()));
            ids.map(JobRef::Id).try_for_each(|id| job(&id))?;
            // A key that is in use gives the result of its job.
            submit.key.clone().map_or(Ok(()), |key| job(&JobRef::Key(key)))
        }),
        Body::Call(call) => method(&call.service, &call.method),
        Body::InnerCall(call) => method(&call.service, &call.method),
        Body::Broadcast(call) => method(&call.service, &call.method),
        Body::FleetChange(_) | Body::FleetLogs(_) => rights.require_method("shell", "run"),
        // The answer has the environment of services.
        Body::FleetSync(_) if *rights == Rights::Open => rights.require_method("shell", "run"),
        Body::Query { .. } => rights.require_method("query", "run"),
        Body::Course(it) if matches!(it.payload, Payload::Submit { .. }) => rights.require_method(SUM_RANGE, "run"),
        Body::Result(query) => job(&query.job),
        Body::Cancel(named) | Body::Bury(named) | Body::Kick(named) => job(named),
        _ => Ok(()),
    }
}

/// Removes the results and parameters of the methods that these rights do not allow.
pub(super) fn hide_results(page: &mut Body, rights: &Rights) {
    let is_hidden = |job: &JobView| {
        let names = job.service.as_ref().zip(job.method.as_ref());
        names.is_none_or(|(service, method)| rights.require_method(service.as_str(), method.as_str()).is_err())
    };
    match page {
        Body::JobsAnswer(page) => {
            page.jobs.iter_mut().flatten().filter(|job| is_hidden(job)).for_each(|job| job.result = None)
        }
        Body::RecordsAnswer(page) => {
            for job in page.jobs.iter_mut().filter(|job| is_hidden(&job.view)) {
                (job.view.result, job.params, job.key, job.exit) = (None, None, None, None);
            }
        }
        _ => {}
    }
}

fn describe(rights: &Rights) -> Body {
    let permissions = Permission::ALL.into_iter().filter(|permission| rights.has(*permission)).collect();
    let subject = match rights {
        Rights::Neighbour(Some(claims)) => Some(claims.name().to_owned()),
        Rights::User(user) => Some(user.name().to_owned()),
        _ => rights.claims().and_then(|claims| claims.subject.clone()),
    };
    Body::AuthAnswer(Box::new(AuthAnswer { permissions, subject }))
}
