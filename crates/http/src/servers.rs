//! The registry of other HTTP servers: `POST /register` and `GET /nodes`, with fields compatible with the DiNC program.
//!
//! The event loop polls the servers that [`ServerRegistry::take_due`] returns, and reports the results with
//! [`ServerRegistry::on_polled`]. Only an admin may register a machine other than their own, so nobody else can make
//! this node connect to a third machine or send clients there.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use mutirao_auth::TokenRole;
use mutirao_core::CoreView;
use mutirao_state_machine::MEMBERS_GROUP;
use mutirao_wire::gossip::WebServer;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, ErrorCode, NodeEntry, Permille, Role, Score, ServiceName, Status};
use serde_json::{Map, Value, json};

use super::answers::{AnswerFormat, done};
use super::context::{HandlerResult, RequestContext, RouteAction, invalid, respond};
use super::status::{date, percent, points};
use super::{PendingAction, Response, proxies, rpc};

/// A registration lasts this long. DiNC nodes repeat theirs every 5 s.
const LIFETIME: Duration = Duration::from_secs(15);

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A server is no longer listed after this many failed polls in a row. It gets no redirects after the first.
const MAX_FAILURES: u32 = 3;

const MAX_SERVERS: usize = 256;

/// A registration request, before its host name is resolved.
#[derive(Clone, PartialEq, Eq)]
pub struct ServerRegistration {
    pub address: Address,
    /// The IP address to which the host must resolve. `None` allows any.
    pub from: Option<IpAddr>,
    service: Option<ServiceName>,
}

/// The answer of a server to `GET /load`.
#[derive(Clone, Copy)]
pub struct PollResult {
    /// The server's CPU use. `None` if it reports no load, like an ordinary web server.
    pub cpu: Option<Permille>,
    /// The time taken to connect. The response time is not used, because DiNC measures its load before responding.
    pub rtt: Duration,
}

struct RegisteredServer {
    registration: ServerRegistration,
    /// The server's address, resolved only once so that the name cannot later be pointed at another machine.
    socket: SocketAddr,
    last_seen: Time,
    /// When the next poll is due. `None` while a poll is running.
    next_poll: Option<Time>,
    last_poll: Option<PollResult>,
    failures: u32,
}

impl RegisteredServer {
    fn is_healthy(&self, now: Time) -> bool {
        now < self.last_seen + LIFETIME && self.failures < MAX_FAILURES
    }
}

/// The registered servers.
#[derive(Default)]
pub struct ServerRegistry(BTreeMap<Address, RegisteredServer>);

impl ServerRegistry {
    /// Completes a registration. `socket` is the resolved address, or the error response to send.
    pub fn on_resolved(
        &mut self,
        registration: ServerRegistration,
        socket: Result<SocketAddr, Response>,
        now: Time,
    ) -> Response {
        match socket {
            Err(refusal) => refusal,
            Ok(_) if self.0.len() >= MAX_SERVERS && !self.0.contains_key(&registration.address) => Response::error(
                ErrorCode::Busy,
                format!("cannot register another server: the limit of {MAX_SERVERS} is reached"),
            ),
            Ok(socket) => {
                let server = RegisteredServer {
                    registration,
                    socket,
                    last_seen: now,
                    next_poll: Some(now),
                    last_poll: None,
                    failures: 0,
                };
                self.0.insert(server.registration.address.clone(), server);
                done()
            }
        }
    }

    /// When the next poll is due.
    pub fn deadline(&self) -> Option<Time> {
        self.0.values().filter_map(|server| server.next_poll).min()
    }

    /// Drops expired registrations, and returns the server whose poll is most overdue.
    pub fn take_due(&mut self, now: Time) -> Option<(Address, SocketAddr)> {
        self.0.retain(|_, server| now < server.last_seen + LIFETIME);
        let first = self.deadline().filter(|first| *first <= now)?;
        let (address, server) = self.0.iter_mut().find(|(_, server)| server.next_poll == Some(first))?;
        server.next_poll = None;
        Some((address.clone(), server.socket))
    }

    /// Records the result of a poll, or `None` if it failed.
    pub fn on_polled(&mut self, address: &Address, polled: Option<PollResult>, now: Time) {
        let Some(server) = self.0.get_mut(address) else { return };
        server.failures = if polled.is_some() { 0 } else { server.failures.saturating_add(1) };
        server.last_poll = polled;
        server.next_poll = Some(now + POLL_INTERVAL);
    }

    /// The number of healthy servers of a service in the whole cluster.
    pub(super) fn count(&self, node: CoreView<'_>, service: &ServiceName, now: Time) -> usize {
        let servers =
            self.healthy(now).chain(remote_endpoints(node)).filter(|server| server.service.as_ref() == Some(service));
        servers.map(|server| server.url).collect::<BTreeSet<_>>().len()
    }

    /// The healthy servers registered for a service, to announce to other masters.
    pub fn to_announce(&self, now: Time) -> Vec<WebServer> {
        let healthy = self.0.values().filter(|server| server.is_healthy(now)).map(|server| server.registration.clone());
        healthy.filter_map(|it| Some(WebServer { service: it.service?, address: it.address })).collect()
    }

    fn healthy(&self, now: Time) -> impl Iterator<Item = HttpEndpoint> {
        let healthy = self.0.iter().filter(move |(_, it)| it.is_healthy(now));
        healthy.map(move |(address, server)| HttpEndpoint {
            url: format!("http://{address}"),
            ago: now.since(server.last_seen),
            service: server.registration.service.clone(),
            load: server.last_poll.and_then(|PollResult { cpu, rtt }| Some((cpu?, Score::of(cpu?, rtt)))),
            saturated: false,
            managed: false,
        })
    }
}

/// A healthy node that serves HTTP.
pub(super) struct HttpEndpoint {
    pub(super) url: String,
    ago: Duration,
    pub(super) service: Option<ServiceName>,
    pub(super) load: Option<(Permille, Score)>,
    pub(super) saturated: bool,
    /// Whether this is an app instance started by `mutirao app run`.
    managed: bool,
}

/// The servers registered with other masters, plus the ready instances of the group's apps. Only those masters poll the
/// servers, so their load is unknown here.
fn remote_endpoints(node: CoreView<'_>) -> impl Iterator<Item = HttpEndpoint> {
    let registered = node.remote_servers().map(|server| (&server.service, &server.address, false));
    let instances = node.ready_instances().map(|(service, instance)| (service, &instance.address, true));
    registered.chain(instances).map(|(service, address, managed)| HttpEndpoint {
        url: format!("http://{address}"),
        ago: Duration::ZERO,
        service: Some(service.clone()),
        load: None,
        saturated: false,
        managed,
    })
}

/// The native masters that are alive, and the healthy servers.
pub(super) fn other_endpoints(context: &RequestContext<'_>) -> Vec<HttpEndpoint> {
    let peers = context.view.node.registry(context.view.now).into_iter();
    let masters = peers.filter(|peer| peer.status == Status::Alive && peer.role == Some(Role::Master));
    let runs_jobs = |peer: &NodeEntry| peer.group.as_deref() != Some(MEMBERS_GROUP) || peer.group_id.is_some();
    let masters =
        masters.filter_map(|peer| Some((context.url_of(&peer.address)?, peer))).map(|(url, peer)| HttpEndpoint {
            url,
            ago: peer.last_seen.unwrap_or_default(),
            service: None,
            load: peer.load.map(|load| load.cpu).zip(peer.score).filter(|_| runs_jobs(&peer)),
            saturated: peer.load.is_some_and(|load| load.saturated),
            managed: false,
        });
    masters.chain(web_servers(context)).collect()
}

/// The healthy servers that have registered here or at another master.
pub(super) fn web_servers(context: &RequestContext<'_>) -> Vec<HttpEndpoint> {
    context.api.servers.healthy(context.view.now).chain(remote_endpoints(context.view.node)).collect()
}

pub(super) fn list(context: &mut RequestContext<'_>) -> HandlerResult {
    let own = context.view.node.load();
    let load = Some((own.load.cpu, own.score));
    let saturated = own.load.saturated;
    let own =
        HttpEndpoint { url: context.own_url(), ago: Duration::ZERO, service: None, load, saturated, managed: false };
    let service = context.parameter("service").map(|name| rpc::name("service", &name)).transpose()?;
    proxies::record_proxy(context, service.as_ref())?;
    let nodes =
        [own].into_iter().chain(other_endpoints(context)).filter(|node| service.is_none() || node.service == service);
    let entries = nodes.map(|node| {
        let entry = json!({
            "address": node.url,
            "lastSeen": date(context.view, node.ago),
            "isHealthy": true,
            "service": node.service.as_ref().map(ServiceName::as_str),
            "cpuLoad": node.load.map(|(cpu, _)| percent(cpu)),
            "managed": node.managed,
            "score": node.load.map(|(_, score)| points(score)),
        });
        (node.url, entry)
    });
    context.page(entries.collect(), false, Value::Array)
}

pub(super) fn register(context: &mut RequestContext<'_>) -> HandlerResult {
    const URL: &str = "a URL such as http://host:8081";
    // A registered server gets its clients' requests, with their credentials.
    if context.caller.rights.claims().is_some_and(|claims| claims.machine_user.is_some()) {
        let detail = "this machine may register a server only after it has joined with `mutirao invite --trust`";
        return Err(Response::error(ErrorCode::Forbidden, detail));
    }
    let fields: Map<String, Value> = context.object()?;
    // DiNC reads keys in any letter case.
    let text = |name: &str| match fields.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)) {
        None | Some((_, Value::Null)) => Ok(None),
        Some((_, value)) => value.as_str().map(Some).ok_or_else(|| invalid(name, &value.to_string(), "a string")),
    };
    let missing = || Response::error(ErrorCode::MissingField, format!("`address` is missing; expected {URL}"));
    let url = text("address")?.ok_or_else(missing)?;
    let is_admin = context.caller.rights.claims().is_some_and(|claims| claims.role == TokenRole::Admin);
    let registration = ServerRegistration {
        address: address_of(url).ok_or_else(|| invalid("address", url, URL))?,
        from: (!is_admin).then_some(context.caller.ip),
        service: text("service")?.map(|name| rpc::name("service", name)).transpose()?,
    };
    let known = context.api.servers.0.get_mut(&registration.address);
    match known.filter(|server| server.registration == registration) {
        Some(server) => {
            server.last_seen = context.view.now;
            respond(done())
        }
        None => Ok(RouteAction::Wait(PendingAction::Resolve(Box::new(registration)), AnswerFormat::Done)),
    }
}

fn address_of(url: &str) -> Option<Address> {
    let authority = url.strip_suffix('/').unwrap_or(url).strip_prefix("http://")?;
    authority.parse().or_else(|_| format!("{authority}:80").parse()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_polled_while_it_is_registered_and_listed_while_it_answers() {
        let at = |seconds| Time::ZERO + Duration::from_secs(seconds);
        let mut servers = ServerRegistry::default();
        let address = address_of("http://127.0.0.1/").unwrap();
        let registration = ServerRegistration { address: address.clone(), from: None, service: None };
        servers.on_resolved(registration, Ok(address.socket().unwrap()), at(0));
        let good = Some(PollResult { cpu: Some(Permille::new(500)), rtt: Duration::from_millis(10) });
        let scored = Some(Some(Score(38_000)));
        let unscored = Some(None);
        for (now, poll, listed) in
            [(0, good, scored), (2, None, unscored), (4, None, unscored), (6, None, None), (8, good, scored)]
        {
            assert_eq!(servers.deadline(), Some(at(now)));
            assert!(servers.take_due(at(now)).is_some() && servers.take_due(at(now)).is_none());
            servers.on_polled(&address, poll, at(now));
            assert_eq!(servers.healthy(at(now)).next().map(|it| it.load.map(|load| load.1)), listed, "at {now} s");
        }
        assert_eq!(servers.healthy(at(15)).count(), 0);
        assert_eq!((servers.take_due(at(15)), servers.deadline()), (None, None));
    }
}
