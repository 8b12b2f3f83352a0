//! Stands between the connections of a protected node and its core. The core sees only messages that their senders may
//! send, over lines and over HTTP alike. Others are answered `UNAUTHORIZED` or `FORBIDDEN` and change nothing.
//!
//! `handshake` authenticates connections between nodes, `neighbours` those with other clusters, and `revoke` stores and
//! spreads revocations. `users` keeps users apart, and `people` the batches of a lab. `renewal` follows credentials
//! that change or expire.

mod handshake;
mod neighbours;
mod people;
mod renewal;
mod revoke;
mod users;

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

pub(super) use handshake::{Handshake, HandshakeStep};
use ipnet::IpNet;
use mutirao_auth::{Authority, Key, Revocations, Rights, unauthorized};
use mutirao_core::{CoreInput, CoreView, Forbidden};
use mutirao_state_machine::LinkId;
use mutirao_store::{Dir, revocations};
use mutirao_wire::cause::Extra;
use mutirao_wire::course::{Payload, SUM_RANGE};
use mutirao_wire::gossip::Bits;
use mutirao_wire::people::Sender;
use mutirao_wire::slots::SlotMessage;
use mutirao_wire::{
    Auth, AuthAnswer, Body, ErrorAnswer, JobId, JobRef, JobView, Message, Permission, RequestId, Role, ServiceName,
    Turn,
};

pub use self::neighbours::NeighbourLogin;
use super::Security;
use crate::event_loop::subjects::Gate;
use crate::sockets::connection::Connection;
use crate::sockets::connections::Connections;
use mutirao_os::wall_clock;
use mutirao_transport::{Certificates, TokenFile};

/// The security state of the event loop.
pub(super) struct AccessControl {
    /// Whether any connection can lack a permission. If not, messages are not checked.
    pub(super) is_active: bool,
    role: Role,
    pub(super) authority: Authority,
    /// Signs what lets workers and partners exchange the files of jobs. `None` until the first of them.
    pub(super) passes: Option<mutirao_auth::Secret>,
    pub(super) certificates: Option<Certificates>,
    allow_open: Vec<IpNet>,
    /// The token of a worker that does not have the secret.
    token: Option<TokenFile>,
    neighbours: Vec<NeighbourLogin>,
    pub(super) people: people::People,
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

/// What becomes of a message that has been checked.
pub(crate) enum Verdict {
    /// It goes on to the core.
    Pass,
    /// It goes on after this input, which tells the core about its sender.
    PassAfter(CoreInput),
    /// The core gets this input in its place.
    Replace(CoreInput),
    /// It was dealt with here.
    Handled,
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
        role: Role,
    ) -> io::Result<AccessControl> {
        let Security { secret, token, token_file, allow_open, certificates, .. } = security;
        let passes = crate::files::passes::stored_key(state_dir.as_ref());
        let dir = state_dir.filter(|_| secret.is_some());
        let revoked = dir.as_ref().map(revocations::load).transpose()?.unwrap_or_default();
        let token = token.map(|token| token_file.map_or_else(|| TokenFile::follow(token, None), Ok)).transpose()?;
        let authority = Authority { secret, has_token: token.is_some(), revoked };
        let demands_tls = certificates.as_ref().is_some_and(Certificates::has_authority);
        let is_active = authority.is_protected() || demands_tls || !logins.is_empty();
        Ok(AccessControl {
            is_active,
            role,
            authority,
            passes,
            certificates,
            allow_open,
            token,
            neighbours: logins,
            people: people::People::default(),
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

    /// The security state of a line connection, which is made when it is first needed.
    fn state_of<'a>(&self, connection: &'a mut Connection) -> &'a mut Access {
        let is_unsure = connection.link.is_outbound() && self.role == Role::Master;
        connection.access.get_or_insert_with(|| {
            let encrypted = connection.stream.is_encrypted();
            let remote = connection.stream.socket().peer_addr();
            Box::new(Access {
                rights: remote.map_or(Rights::Unencrypted, |remote| self.basic_rights(remote.ip(), encrypted)),
                proved: None,
                handshake: Handshake::None,
                withheld: is_unsure.then(Default::default),
                shown: renewal::Shown::default(),
            })
        })
    }

    /// What the connection in a slot may do now.
    pub(super) fn rights(&self, connections: &mut Connections, slot: usize) -> Rights {
        let Some(connection) = connections.get(slot) else { return Rights::Anonymous };
        match &connection.http {
            Some(session) => session.caller.rights.clone(),
            None => self.state_of(connection).rights.clone(),
        }
    }

    /// Removes from a list of jobs or batches what the client on this link could not ask for.
    pub(super) fn hide_results_from(
        &self,
        connections: &mut Connections,
        link: LinkId,
        page: &mut Body,
        node: CoreView<'_>,
    ) {
        if let Some(slot) = connections.find(link).filter(|_| self.is_active) {
            let rights = self.rights(connections, slot);
            hide_results(page, &rights);
            users::show(page, rights.user());
            self.people.show(&rights, page, node);
        }
    }
}

impl Gate<'_> {
    fn access_of(&mut self, slot: usize) -> Option<&mut Access> {
        Some(self.access.state_of(self.sockets.connections.get(slot)?))
    }

    pub(super) fn rights(&mut self, slot: usize) -> Rights {
        self.access.rights(&mut self.sockets.connections, slot)
    }

    /// Checks a message that has arrived, and answers it if the core is not to see it.
    #[inline(never)]
    pub(super) fn admit(&mut self, slot: usize, turn: Option<Turn>, message: &mut Message) -> Verdict {
        let Some(link) = self.sockets.connections.get(slot).map(|connection| connection.link) else {
            return Verdict::Handled;
        };
        let rights = self.rights(slot);
        let now = wall_clock().as_secs();
        // The checks below must see these messages without their further keys.
        let extra = if matches!(message.body.bare(), Body::Cancel(_) | Body::Result(_) | Body::HeartbeatAnswer(_)) {
            message.body.take_extra()
        } else {
            None
        };
        let asker = Asker { link, turn, id: message.id.clone(), task: message.body.task() };
        if let Err(error) = self.access.authority.recheck(&rights, now) {
            self.reply(&asker, Err(error));
            self.writer().hang_up_later(slot, "its token is no longer valid");
            return Verdict::Handled;
        }
        let is_protected = self.access.authority.is_protected();
        self.note_caller(slot, &message.body);
        users::sign(&rights, &mut message.body);
        let confine = |user| users::confine(&rights, user, &mut message.body, self.core.view(), self.scheduler.now);
        let checked = match rights.user().map_or(Ok(None), confine) {
            Ok(Some(mut listing)) => {
                hide_results(&mut listing, &rights);
                self.reply(&asker, Ok(Some(listing)));
                return Verdict::Handled;
            }
            Ok(None) => {
                let resolved =
                    self.access.people.resolve(&rights, &mut message.body, self.core.view(), self.scheduler.now);
                resolved.and_then(|()| permits(&rights, &message.body, self.core.view()))
            }
            Err(error) => Err(error),
        };
        let answer = match (checked, &mut message.body) {
            // Everybody gets an answer, but the core must not take a stranger for a peer.
            (Err(_), Body::Heartbeat(heartbeat)) => Ok(Some(self.core.view().heartbeat_answer(link, heartbeat))),
            (Err(_), Body::Piggyback(line)) if matches!(**line, mutirao_wire::Piggyback::Heartbeat(_)) => {
                Ok(Some(Body::NoTask))
            }
            (Err(_), Body::Error(_) | Body::HeartbeatAnswer(_) | Body::StatusAck(_)) => Ok(None),
            (Err(error), Body::Course(request)) => {
                let forbidden = Forbidden { link, turn, id: asker.id, request: (**request).clone(), error };
                return Verdict::Replace(CoreInput::Forbidden(Box::new(forbidden)));
            }
            (Err(error), _) => Err(error),
            (Ok(()), Body::Login(token)) if is_protected => match self.access.authority.check(token, now) {
                Ok(rights) => {
                    self.grant(slot, rights, None);
                    return Verdict::Pass;
                }
                Err(error) => Err(error),
            },
            (Ok(()), Body::AuthQuestion) => Ok(Some(describe(&rights))),
            (Ok(()), Body::Auth(auth)) if is_protected => match &**auth {
                Auth::Challenge { nonce, claims, to } => self.challenged(slot, nonce, claims.as_deref(), to),
                Auth::Prove { proof } => self.proved(slot, proof),
                Auth::Revoked { token_id, expires } => self.take_revocation(link, token_id, *expires).map(|()| None),
                Auth::Revoke { token_id, expires } => match self.revoke(Some(link), token_id, *expires) {
                    Ok(()) => {
                        self.save_revocations(Some((asker, describe(&rights))));
                        return Verdict::Handled;
                    }
                    Err(error) => Err(error),
                },
            },
            (Ok(()), Body::WorkerWelcome(welcome)) if rights != Rights::All => {
                welcome.open = Some(true);
                return Verdict::Pass;
            }
            (Ok(()), Body::Slots(message)) => {
                match (&mut **message, &rights) {
                    (SlotMessage::Hello(hello), Rights::Open) => hello.open = true,
                    (SlotMessage::Hello(_), Rights::Neighbour(Some(claims))) => {
                        return Verdict::PassAfter(CoreInput::Neighbour(link, Box::new(neighbours::grant_of(claims))));
                    }
                    _ => {}
                }
                return Verdict::Pass;
            }
            (Ok(()), Body::Error(_)) if matches!(rights, Rights::Neighbour(_)) => {
                // It must not pass for the answer to a request that went to somebody else.
                message.id = None;
                return Verdict::Pass;
            }
            (Ok(()), body @ Body::Cancel(_)) => {
                let subject = rights.owner().map(|person| Extra::Sender(Sender { person: person.to_owned() }));
                // Another master passes on the name of its own caller.
                let sender = if rights == Rights::All { extra } else { subject };
                if let Some(sender) = sender {
                    *body = body.clone().with(sender);
                }
                return Verdict::Pass;
            }
            (Ok(()), body) => {
                if let Some(extra) = extra {
                    *body = body.clone().with(extra);
                }
                return Verdict::Pass;
            }
        };
        self.reply(&asker, answer);
        Verdict::Handled
    }

    /// Gives rights to a line connection.
    fn grant(&mut self, slot: usize, rights: Rights, proved: Option<Bits>) {
        let Some(access) = self.access_of(slot) else { return };
        access.rights = rights;
        access.proved = proved;
        if access.rights == Rights::All && access.withheld.is_none() {
            self.share_revocations(slot);
        }
    }

    /// Writes a message that answers no request, unless its receiver must not get it.
    #[inline]
    pub(super) fn send(&mut self, link: LinkId, message: &Message) {
        if self.access.is_active {
            self.expel_if_invalid(link);
            self.trust_if_member(link, &message.body);
            if self.is_withheld(link, &message.body) {
                return;
            }
        }
        self.writer().send(link, message);
    }

    /// Writes an answer, without what its receiver must not see.
    #[inline]
    pub(super) fn answer(&mut self, link: LinkId, turn: Turn, mut message: Option<&mut Message>) {
        if let Some(Message {
            body:
                page @ (Body::JobsAnswer(_) | Body::RecordsAnswer(_) | Body::BatchesAnswer(_) | Body::TimelineAnswer(_)),
            ..
        }) = &mut message
        {
            self.access.hide_results_from(&mut self.sockets.connections, link, page, self.core.view());
        }
        self.writer().answer(link, turn, message.as_deref());
    }

    fn reply(&mut self, asker: &Asker, answer: Result<Option<Body>, ErrorAnswer>) {
        let named = |error| Some(Body::Error(Box::new(ErrorAnswer { task: asker.task.to_owned(), ..error })));
        let message = answer.unwrap_or_else(named).map(|body| Message { id: asker.id.clone(), body });
        match (asker.link, asker.turn, message) {
            (link, Some(turn), mut message) => self.answer(link, turn, message.as_mut()),
            (link, None, Some(message)) => self.send(link, &message),
            (_, None, None) => {}
        }
    }

    /// Whether the client on this link may look at the cluster.
    pub(super) fn may_read(&mut self, link: LinkId) -> bool {
        !self.access.is_active
            || self.sockets.connections.find(link).is_some_and(|slot| self.rights(slot).has(Permission::Read))
    }

    /// Whether the client on this link must not get this message, which answers no request.
    fn is_withheld(&mut self, link: LinkId, body: &Body) -> bool {
        if !matches!(body.bare(), Body::Event(_) | Body::Incident(_)) {
            return false;
        }
        let rights = self.sockets.connections.find(link).map(|slot| self.rights(slot));
        rights.as_ref().and_then(Rights::user).is_some_and(|user| !users::may_hear(user, body, self.core.view()))
    }

    /// Ends a line connection whose token has expired or was revoked, so that it gets no more events or jobs.
    /// Returns whether it does.
    fn expel_if_invalid(&mut self, link: LinkId) -> bool {
        let Some(slot) = self.sockets.connections.find(link) else { return false };
        let Some(access) = self.sockets.connections.get(slot).and_then(|connection| connection.access.as_ref()) else {
            return false;
        };
        let Err(error) = self.access.authority.recheck(&access.rights, wall_clock().as_secs()) else { return false };
        self.writer().send(link, &Message::plain(Body::Error(Box::new(error))));
        self.writer().hang_up_later(slot, "its token is no longer valid");
        true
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
        Body::BatchChange(change) => {
            node.methods_in(change.name()).into_iter().try_for_each(|(service, name)| method(service, name))
        }
        Body::Result(query) => job(&query.job),
        Body::Cancel(named) | Body::Bury(named) | Body::Kick(named) => job(named),
        Body::Retry(retry) => {
            job(&retry.job)?;
            // A new program would get the outputs of the predecessors with the rights of the submitter.
            let after = node.options_of(&retry.job).and_then(|options| options.after.as_ref());
            let has_other_rights = after.is_some_and(|after| after.methods != rights.method_patterns());
            if retry.files.is_some() && has_other_rights && !rights.has_all_methods() {
                return Err(mutirao_auth::forbidden(
                    "new inputs for a job with AFTER need the rights of its submitter",
                ));
            }
            Ok(())
        }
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
                job.view.result = None;
                job.params = None;
                job.key = None;
                job.exit = None;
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
