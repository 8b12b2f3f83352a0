//! Access control between a protected node's connections and its core. The core sees only authorised messages, whether
//! they arrive over the line protocol or HTTP. Others are answered with `UNAUTHORIZED` or `FORBIDDEN` and have no
//! effect.
//!
//! `handshake` authenticates connections between nodes, `neighbours` those with other clusters, and `revoke` stores and
//! spreads revocations. `users` isolates users from each other, and `batch_names` separates the batches of a lab's
//! users. `own_workers` binds a worker token to its machine. `renewal` tracks credentials that change or expire.
//! `variables` keeps the values of a job's variables for its owner. On a node without a secret, `accounts` keeps
//! commands to the account that runs it.
//!
//! A *line connection* speaks the node's own protocol of JSON lines, as opposed to HTTP. A `slot` argument is an index
//! into the connection table.

pub(crate) mod accounts;
mod batch_names;
mod handshake;
mod neighbours;
mod own_workers;
mod renewal;
mod revoke;
mod users;
mod variables;

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

pub(super) use handshake::{AuthHandshake, HandshakeStep};
use ipnet::IpNet;
use mutirao_auth::{Revocations, Rights, SecretKey, TokenAuthority, unauthorized};
use mutirao_core::{CoreView, ForbiddenRequest, Input};
use mutirao_state_machine::{Config, LinkId};
use mutirao_store::{DataDir, revocations};
use mutirao_wire::batch_names::CancelledBy;
use mutirao_wire::course::{Payload, SUM_RANGE};
use mutirao_wire::gossip::Bits;
use mutirao_wire::slots::SlotMessage;
use mutirao_wire::{
    Auth, AuthAnswer, Body, ErrorAnswer, JobId, JobRef, JobView, Message, Permission, RequestId, RequestSeq, Role,
    ServiceName, cluster_request, job_listing, node_message, plain_answer, work_request,
};

pub use self::neighbours::NeighbourLogin;
use super::Security;
use crate::event_loop::subjects::AccessGate;
use crate::sockets::connection::SocketConnection;
use crate::sockets::connections::Connections;
use mutirao_os::wall_clock;
use mutirao_transport::{Certificates, TokenFile};

/// The security state of the event loop.
pub(super) struct AccessControl {
    /// Whether any connection can lack a permission. If not, messages are not checked. On a node without a secret, it
    /// is set when the first peer of another account appears.
    pub(super) is_active: bool,
    has_warned_of_worker: bool,
    role: Role,
    pub(super) authority: TokenAuthority,
    /// Signs the transfer tokens with which workers and other masters exchange the files of jobs. Empty until the
    /// first token.
    pub(super) transfer_key: OnceLock<mutirao_auth::Secret>,
    pub(super) certificates: Option<Certificates>,
    allow_open: Vec<IpNet>,
    /// The token that a worker uses if it does not have the cluster secret.
    token: Option<TokenFile>,
    /// A token of this worker that a master has refused as revoked, and when to act on that.
    revoked_token: Option<(mutirao_wire::Token, mutirao_wire::time::Time)>,
    neighbours: Vec<NeighbourLogin>,
    pub(super) batch_names: batch_names::LabBatchNames,
    callers: renewal::CallerCredentials,
    revocation_saver: revoke::RevocationSaver,
    /// The accepted secrets, as of the last check of all connections.
    keys: Arc<[SecretKey]>,
}

/// The security state of a line connection.
pub(super) struct ConnectionAuth {
    rights: Rights,
    /// The fingerprint of the secret with which the peer has authenticated.
    proved: Option<Bits>,
    pub(super) handshake: AuthHandshake,
    /// Revocations from the peer that are not applied yet, because this master does not know whether the peer belongs
    /// to its own cluster. `None` once it does, and on connections that need no such check.
    deferred_revocations: Option<Revocations>,
    credentials: renewal::PresentedCredentials,
}

/// What to do with a message after its access check.
pub(crate) enum AccessVerdict {
    /// Pass the message to the core.
    Pass,
    /// Pass the message after this input, which tells the core about its sender.
    PassAfter(Input),
    /// Pass this input to the core instead of the message.
    Replace(Input),
    /// The access control has handled the message itself.
    Handled,
}

/// Where the answer to a request goes.
#[derive(Clone)]
struct ReplyTarget {
    link: LinkId,
    seq: Option<RequestSeq>,
    id: Option<RequestId>,
    task: &'static str,
}

impl AccessControl {
    /// Fails if the stored revocations cannot be read.
    pub(super) fn new(
        security: Security,
        logins: Vec<NeighbourLogin>,
        state_dir: Option<DataDir>,
        config: &Config,
    ) -> io::Result<AccessControl> {
        let Security { secret, token, token_file, allow_open, certificates, .. } = security;
        let transfer_key = mutirao_transfer::load_key(state_dir.as_ref()).map(OnceLock::from).unwrap_or_default();
        let dir = state_dir.filter(|_| secret.is_some());
        let revoked = dir.as_ref().map(revocations::load).transpose()?.unwrap_or_default();
        let token = token.map(|token| token_file.map_or_else(|| TokenFile::follow(token, None), Ok)).transpose()?;
        let checks_accounts = secret.is_none() && token.is_none() && !config.is_exposed();
        let authority = TokenAuthority { secret, has_token: token.is_some(), checks_accounts, revoked };
        let demands_tls = certificates.as_ref().is_some_and(Certificates::has_authority);
        let is_active = authority.is_protected() || demands_tls || !logins.is_empty();
        Ok(AccessControl {
            is_active,
            has_warned_of_worker: false,
            role: config.role,
            authority,
            transfer_key,
            certificates,
            allow_open,
            token,
            revoked_token: None,
            neighbours: logins,
            batch_names: batch_names::LabBatchNames::default(),
            callers: renewal::CallerCredentials::default(),
            revocation_saver: revoke::RevocationSaver::new(dir),
            keys: Arc::default(),
        })
    }

    /// The rights of a caller that has not presented a token yet.
    pub(super) fn basic_rights(&self, ip: IpAddr, encrypted: bool) -> Rights {
        let lacks_tls = !encrypted && self.certificates.as_ref().is_some_and(Certificates::has_authority);
        match (lacks_tls, self.authority.is_protected()) {
            (false, false) => Rights::All,
            _ if self.allow_open.iter().any(|net| net.contains(&ip.to_canonical())) => Rights::Open,
            (true, _) => Rights::Unencrypted,
            (false, true) => Rights::Anonymous,
        }
    }

    /// The rights of a connection that has not presented a token yet.
    pub(super) fn connection_rights(&self, connection: &mut SocketConnection) -> Rights {
        let encrypted = connection.stream.is_encrypted();
        let ip = connection.stream.socket().peer_addr().map(|remote| remote.ip());
        match ip.map(|ip| self.basic_rights(ip, encrypted)) {
            Ok(Rights::All) if self.is_other_account(connection) => Rights::OtherAccount,
            Ok(rights) => rights,
            Err(_) => Rights::Unencrypted,
        }
    }

    /// Returns the security state of a line connection, creating it on first use.
    fn auth_state<'a>(&self, connection: &'a mut SocketConnection) -> &'a mut ConnectionAuth {
        let is_cluster_unknown = connection.link.is_outbound() && self.role == Role::Master;
        let rights = if connection.access.is_none() { self.connection_rights(connection) } else { Rights::Anonymous };
        connection.access.get_or_insert_with(|| {
            Box::new(ConnectionAuth {
                rights,
                proved: None,
                handshake: AuthHandshake::None,
                deferred_revocations: is_cluster_unknown.then(Default::default),
                credentials: renewal::PresentedCredentials::default(),
            })
        })
    }

    /// The current rights of the connection in a slot.
    pub(super) fn rights(&self, connections: &mut Connections, slot: usize) -> Rights {
        let Some(connection) = connections.get(slot) else { return Rights::Anonymous };
        match &connection.http {
            Some(session) => session.caller.rights.clone(),
            None => self.auth_state(connection).rights.clone(),
        }
    }

    /// Removes from a list of jobs or batches the details that the client on this link may not see.
    pub(super) fn hide_results_from(
        &self,
        connections: &mut Connections,
        link: LinkId,
        page: &mut Body,
        node: CoreView<'_>,
    ) {
        if let Some(slot) = connections.find(link).filter(|_| self.is_active) {
            let rights = self.rights(connections, slot);
            if rights == Rights::OtherAccount {
                accounts::hide(page, node);
            }
            hide_results(page, &rights);
            users::translate_answer(page, rights.user());
            self.batch_names.translate_answer(&rights, page, node);
        }
    }
}

impl AccessGate<'_> {
    fn access_of(&mut self, slot: usize) -> Option<&mut ConnectionAuth> {
        Some(self.access.auth_state(self.sockets.connections.get(slot)?))
    }

    pub(super) fn rights(&mut self, slot: usize) -> Rights {
        self.access.rights(&mut self.sockets.connections, slot)
    }

    /// Checks an incoming message, and answers it here if it must not reach the core.
    #[inline(never)]
    pub(super) fn admit(&mut self, slot: usize, seq: Option<RequestSeq>, message: &mut Message) -> AccessVerdict {
        let Some(link) = self.sockets.connections.get(slot).map(|connection| connection.link) else {
            return AccessVerdict::Handled;
        };
        let rights = self.rights(slot);
        let now = wall_clock().as_secs();
        let requester = ReplyTarget { link, seq, id: message.id.clone(), task: message.body.task() };
        if let Err(error) = self.access.authority.recheck(&rights, now) {
            self.reply(&requester, Err(error));
            self.writer().disconnect_later(slot, "its token is no longer valid");
            return AccessVerdict::Handled;
        }
        let is_protected = self.access.authority.is_protected();
        self.record_caller(slot, &message.body);
        users::set_owner(&rights, &mut message.body);
        let authorised = match &rights {
            Rights::User(user) => {
                users::authorise(&rights, user, &mut message.body, self.core.view(), self.scheduler.now)
            }
            Rights::OtherAccount => {
                self.warn_if_it_offers_commands(&message.body);
                accounts::authorise(&mut message.body, self.core.view(), self.scheduler.now)
            }
            _ => Ok(None),
        };
        let checked = match authorised {
            Ok(Some(mut listing)) => {
                hide_results(&mut listing, &rights);
                self.reply(&requester, Ok(Some(listing)));
                return AccessVerdict::Handled;
            }
            Ok(None) => {
                let resolved =
                    self.access.batch_names.resolve(&rights, &mut message.body, self.core.view(), self.scheduler.now);
                resolved.and_then(|()| permits(&rights, &message.body, self.core.view()))
            }
            Err(error) => Err(error),
        };
        let answer = match (checked, &mut message.body) {
            // Every heartbeat gets an answer, but the core must not treat an unauthenticated sender as a peer.
            (Err(_), Body::Heartbeat(heartbeat)) => Ok(Some(self.core.view().heartbeat_answer(link, heartbeat))),
            (Err(_), Body::Piggyback(line)) if matches!(**line, mutirao_wire::Piggyback::Heartbeat(_)) => {
                Ok(Some(Body::NoTask))
            }
            (Err(_), Body::Error(_) | Body::HeartbeatAnswer(_) | Body::StatusAck(_)) => Ok(None),
            (Err(error), Body::Course(request)) => {
                let forbidden = ForbiddenRequest { link, seq, id: requester.id, request: (**request).clone(), error };
                return AccessVerdict::Replace(Input::Forbidden(Box::new(forbidden)));
            }
            (Err(error), _) => Err(error),
            (Ok(()), Body::Login(token)) if is_protected => match self.access.authority.check(token, now) {
                Ok(rights) => {
                    self.grant(slot, rights, None);
                    return AccessVerdict::Pass;
                }
                Err(error) => Err(error),
            },
            (Ok(()), Body::AuthQuestion) => Ok(Some(auth_answer(&rights))),
            (Ok(()), Body::Auth(auth)) if is_protected => match &**auth {
                Auth::Challenge { nonce, claims, to } => self.on_challenge(slot, nonce, claims.as_deref(), to),
                Auth::Prove { proof } => self.on_proof(slot, proof),
                Auth::Revoked { token_id, expires } => self.on_revocation(link, token_id, *expires).map(|()| None),
                Auth::Revoke { token_id, expires } => match self.revoke(Some(link), token_id, *expires) {
                    Ok(()) => {
                        self.save_revocations(Some((requester, auth_answer(&rights))));
                        return AccessVerdict::Handled;
                    }
                    Err(error) => Err(error),
                },
            },
            (Ok(()), Body::WorkerWelcome(welcome)) if rights != Rights::All => {
                welcome.open = Some(true);
                return AccessVerdict::Pass;
            }
            (Ok(()), Body::Slots(message)) => {
                match (&mut **message, &rights) {
                    (SlotMessage::Hello(hello), Rights::Open) => hello.open = true,
                    (SlotMessage::Hello(_), Rights::Neighbour(Some(claims))) => {
                        return AccessVerdict::PassAfter(Input::Neighbour(
                            link,
                            Box::new(neighbours::grant_of(claims)),
                        ));
                    }
                    _ => {}
                }
                return AccessVerdict::Pass;
            }
            (Ok(()), Body::Error(_)) if matches!(rights, Rights::Neighbour(_)) => {
                // Drop the id, because a neighbour's error must not be mistaken for the answer to a request that went
                // to somebody else.
                message.id = None;
                return AccessVerdict::Pass;
            }
            // Only a master that forwards a cancellation may supply the name of the original caller.
            (Ok(()), Body::Cancel(cancel)) if rights != Rights::All => {
                cancel.by = rights.owner().map(|name| CancelledBy { user: name.to_owned() });
                return AccessVerdict::Pass;
            }
            (Ok(()), _) => return AccessVerdict::Pass,
        };
        self.reply(&requester, answer);
        AccessVerdict::Handled
    }

    /// Gives rights to a line connection.
    fn grant(&mut self, slot: usize, rights: Rights, proved: Option<Bits>) {
        let Some(access) = self.access_of(slot) else { return };
        access.rights = rights;
        access.proved = proved;
        if access.rights == Rights::All && access.deferred_revocations.is_none() {
            self.share_revocations(slot);
        }
    }

    /// Sends an unsolicited message, unless the receiver is not allowed to see it.
    #[inline]
    pub(super) fn send(&mut self, link: LinkId, message: &Message) {
        if self.access.is_active {
            self.disconnect_if_invalid(link);
            self.trust_if_member(link, &message.body);
            if self.is_hidden_from(link, &message.body) {
                return;
            }
            if self.is_other_account(link) {
                return self.send_to_other_account(link, message.clone());
            }
        }
        self.writer().send(link, message);
    }

    /// Writes an answer, after removing the parts that its receiver must not see.
    #[inline]
    pub(super) fn answer(&mut self, link: LinkId, seq: RequestSeq, mut message: Option<&mut Message>) {
        if let Some(Message { body: page @ (job_listing!() | Body::HistoryAnswer(_)), .. }) = &mut message {
            self.access.hide_results_from(&mut self.sockets.connections, link, page, self.core.view());
        }
        if let Some(Message { body: Body::WorkersAnswer(page), .. }) = &mut message
            && self.access.is_active
            && let Some(slot) = self.sockets.connections.find(link)
            && let Some(user) = self.rights(slot).user()
        {
            users::hide_gpu_jobs(&mut page.workers, user);
        }
        self.writer().answer(link, seq, message.as_deref());
    }

    fn reply(&mut self, requester: &ReplyTarget, answer: Result<Option<Body>, ErrorAnswer>) {
        let named = |error| Some(Body::Error(Box::new(ErrorAnswer { task: requester.task.to_owned(), ..error })));
        let message = answer.unwrap_or_else(named).map(|body| Message { id: requester.id.clone(), body });
        match (requester.link, requester.seq, message) {
            (link, Some(seq), mut message) => self.answer(link, seq, message.as_mut()),
            (link, None, Some(message)) => self.send(link, &message),
            (_, None, None) => {}
        }
    }

    fn is_other_account(&mut self, link: LinkId) -> bool {
        self.access.authority.checks_accounts
            && self.sockets.connections.find(link).is_some_and(|slot| self.rights(slot) == Rights::OtherAccount)
    }

    /// Whether the client on this link may read the state of the cluster.
    pub(super) fn may_read(&mut self, link: LinkId) -> bool {
        !self.access.is_active
            || self.sockets.connections.find(link).is_some_and(|slot| self.rights(slot).has(Permission::Read))
    }

    /// Whether this unsolicited message must be hidden from the client on this link.
    fn is_hidden_from(&mut self, link: LinkId, body: &Body) -> bool {
        if !matches!(body, Body::Event(_)) {
            return false;
        }
        let rights = self.sockets.connections.find(link).map(|slot| self.rights(slot));
        rights.as_ref().and_then(Rights::user).is_some_and(|user| !users::may_receive(user, body, self.core.view()))
    }

    /// Closes a line connection whose token has expired or was revoked, so that it gets no more events or jobs. Returns
    /// whether the connection is being closed.
    fn disconnect_if_invalid(&mut self, link: LinkId) -> bool {
        let Some(slot) = self.sockets.connections.find(link) else { return false };
        let Some(access) = self.sockets.connections.get(slot).and_then(|connection| connection.access.as_ref()) else {
            return false;
        };
        let Err(error) = self.access.authority.recheck(&access.rights, wall_clock().as_secs()) else { return false };
        self.writer().send(link, &Message::plain(Body::Error(Box::new(error))));
        self.writer().disconnect_later(slot, "its token is no longer valid");
        true
    }
}

/// Checks that `rights` allow this message and any service method that it refers to.
fn permits(rights: &Rights, body: &Body, node: CoreView<'_>) -> Result<(), ErrorAnswer> {
    match rights {
        Rights::All => return Ok(()),
        Rights::Neighbour(claims) => return neighbours::permits(claims.as_deref(), body),
        // `users::authorise` has already checked that a user may send this type of message.
        Rights::User(_) => {}
        _ => rights.require(body.permission())?,
    }
    if let Some(user) = rights.claims().and_then(|claims| claims.machine_user.as_deref()) {
        return own_workers::permits(user, body);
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
        Body::Submit(submission) => {
            let submit = &submission.submit;
            method(&submit.service, &submit.method)?;
            // Check access only to the dependencies that are named by job id. The jobs in a batch may still change, so
            // access to them is checked when their outputs are sent.
            let after = &submission.options.after;
            let ids = after.iter().flat_map(|after| &after.names).filter_map(|name| JobId::new(name.as_str()));
            ids.map(JobRef::Id).try_for_each(|id| job(&id))?;
            // Reusing a key returns the existing job's result, so the caller needs access to that job too.
            submit.key.clone().map_or(Ok(()), |key| job(&JobRef::Key(key)))
        }
        Body::Call(call) => method(&call.service, &call.method),
        Body::InnerCall(call) => method(&call.service, &call.method),
        Body::Broadcast(call) => method(&call.service, &call.method),
        Body::AppChange(_) | Body::AppLogs(_) => rights.require_method("shell", "run"),
        // The answer contains the environment variables of apps, so a caller that is only trusted for its address must
        // not get it.
        Body::AppSync(_) if *rights == Rights::Open => rights.require_method("shell", "run"),
        Body::Query { .. } => rights.require_method("query", "run"),
        Body::Course(it) if matches!(it.payload, Payload::Submit { .. }) => rights.require_method(SUM_RANGE, "run"),
        Body::BatchChange(change) => {
            node.methods_in(change.name()).into_iter().try_for_each(|(service, name)| method(service, name))
        }
        Body::Result(query) => job(&query.job),
        Body::Cancel(cancel) => job(&cancel.job),
        Body::Bury(named) | Body::Kick(named) => job(named),
        Body::Requeue(named) => {
            job(named)?;
            let owner = node.owner_of(named);
            // An unknown job is left to the core, which answers that it was not found.
            if owner == rights.owner() || rights.has(Permission::Admin) || node.method_of(named).is_none() {
                return Ok(());
            }
            let owner = owner.unwrap_or("another user");
            Err(mutirao_auth::forbidden(format!(
                "the job belongs to {owner}; only that user or an administrator can requeue it"
            )))
        }
        Body::Retry(retry) => {
            job(&retry.job)?;
            variables::check_retry(rights, retry, node)?;
            // New input files could replace the job's program, which would then read the dependencies' outputs with the
            // original submitter's rights. So the caller needs the same rights.
            let after = node.options_of(&retry.job).and_then(|options| options.after.as_ref());
            let has_other_rights = after.is_some_and(|after| after.methods != rights.method_patterns());
            if retry.files.is_some() && has_other_rights && !rights.has_all_methods() {
                return Err(mutirao_auth::forbidden(
                    "this job was submitted with --after, so changing its inputs needs the same rights as its \
                     submitter had",
                ));
            }
            Ok(())
        }
        // `hide_results` filters the answers to these requests.
        Body::Jobs(_) | Body::Records(_) => Ok(()),
        // These messages neither run a method nor ask for its results.
        Body::Batches(_) | Body::Batch(_) | Body::Timeline(_) | Body::Why(_) | Body::History(_) => Ok(()),
        Body::Publish(_) | Body::Read(_) | Body::Course(_) => Ok(()),
        cluster_request!() | node_message!() | job_listing!() | plain_answer!() => Ok(()),
    }
}

/// Removes the results and parameters of the methods that these rights do not allow, and others' variables.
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
            page.jobs.iter_mut().for_each(|job| variables::hide_values(job, rights));
        }
        Body::BatchesAnswer(_) | Body::TimelineAnswer(_) => {}
        work_request!() | cluster_request!() | node_message!() | plain_answer!() => {}
    }
}

fn auth_answer(rights: &Rights) -> Body {
    let permissions = Permission::ALL.into_iter().filter(|permission| rights.has(*permission)).collect();
    let subject = match rights {
        Rights::Neighbour(Some(claims)) => Some(claims.name().to_owned()),
        Rights::User(user) => Some(user.name().to_owned()),
        _ => rights.claims().and_then(|claims| claims.subject.clone()),
    };
    Body::AuthAnswer(Box::new(AuthAnswer { permissions, subject }))
}
