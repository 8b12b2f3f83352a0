//! The session of one HTTP connection. It handles one request at a time, so responses keep the order of their requests.
//!
//! [`Session::poll`] answers a request or returns what it needs from the event loop. The session is then busy until
//! [`Session::answer`] or [`Session::respond`], and further input must wait.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use mutirao_auth::Rights;
use mutirao_http_framing::{Head, Reader, Receiver};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, ErrorCode, Message, Permission, ServerId, Token};

use super::answers::{self, Form};
use super::context::{Action, Context, Handled, Target};
use super::response::{Delivery, EVENT_STREAM};
use super::routes::{self, HEALTH, ROUTES, Route};
use super::values::Uploads;
use super::{Api, Registration, Response, RollCall, Transfer, Upward, View, files, tokens, upward};

/// A connection is closed after this time without a request. Common load balancers close theirs first, after 60 s.
const IDLE: Duration = Duration::from_secs(75);

/// A silent event stream gets a comment this often, so that proxies keep it open.
const STREAM_KEEPALIVE: Duration = Duration::from_secs(15);

/// The other side of a connection.
pub struct Caller {
    pub(super) ip: IpAddr,
    /// The address that it has connected to.
    pub(super) local: SocketAddr,
    pub(super) encrypted: bool,
    /// What it may do without a token.
    pub(super) basic_rights: Rights,
    /// What its current request may do.
    pub rights: Rights,
    /// The `Authorization` from which `rights` come. Clients repeat it, and comparing is cheaper than verifying.
    pub(super) credential: Option<Token>,
}

impl Caller {
    pub fn new(ip: IpAddr, local: SocketAddr, encrypted: bool, rights: Rights) -> Caller {
        Caller { ip, local, encrypted, basic_rights: rights.clone(), rights, credential: None }
    }

    /// The URL under which this caller would use a node.
    pub(super) fn url_of(&self, node: &Address) -> String {
        format!("{}://{node}", if self.encrypted { "https" } else { "http" })
    }
}

/// What a request needs from the event loop.
pub enum Need {
    /// Check the caller's rights for this message and pass it on.
    Core(Body),
    /// The same, for another master.
    Peer(ServerId, Body),
    /// Respond with the state of the cluster, or with a stream of its changes.
    Board { streams: bool },
    /// Ask the other masters for their workers, and respond with the list.
    RollCall(Box<RollCall>),
    /// Pass the request on to the master of this worker.
    Master(Box<Upward>),
    /// Have this body of `POST /lab` answered.
    Lab(Box<serde_json::Value>),
    /// Respond with the members of the lab.
    Attendance,
    /// Respond with the metrics.
    Metrics,
    /// Look up the host of this server, and respond with [`Servers::resolved`](super::Servers::resolved).
    Resolve(Box<Registration>),
    /// Take the connection over, with the input that remains.
    Transfer(Box<Transfer>),
}

/// A response that was written, for the metrics.
pub struct Served {
    /// The number of the route, or one more than the last.
    pub route: usize,
    pub path: &'static str,
    pub status: u16,
    pub code: Option<ErrorCode>,
    pub begun: Time,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Reading,
    Waiting,
    Streaming,
    Closing,
}

/// What the response needs to know of its request.
#[derive(Default)]
struct Exchange {
    delivery: Delivery,
    route: Option<usize>,
    form: Form,
    target: Target,
    /// Held while the request may have a long body.
    upload: Option<Uploads>,
}

/// One HTTP connection.
pub struct Session {
    reader: Reader,
    pub caller: Caller,
    state: State,
    /// When the last request was complete, or something was last written.
    since: Time,
    exchange: Exchange,
    /// The event loop takes this after each call.
    pub served: Option<Served>,
}

impl Session {
    pub fn new(caller: Caller, now: Time) -> Session {
        let (reader, exchange) = Default::default();
        Session { reader, caller, state: State::Reading, since: now, exchange, served: None }
    }

    /// Takes at most one request from the front of `input`. The session must not be busy.
    pub fn poll(&mut self, api: &mut Api, view: View<'_>, input: &mut &[u8], out: &mut Vec<u8>) -> Option<Need> {
        debug_assert!(!self.is_busy());
        let request = *input;
        let start = out.len();
        let is_new = self.reader.deadline().is_none();
        if is_new && let Some(response) = api.probe.response_to(request, &self.caller, view.now) {
            out.extend_from_slice(response);
            *input = &[];
            self.since = view.now;
            self.served =
                Some(Served { route: HEALTH, path: ROUTES[HEALTH].path, status: 200, code: None, begun: view.now });
            return None;
        }
        let exchange = &mut self.exchange;
        let caller = &mut self.caller;
        exchange.delivery.head_only |= is_new && input.starts_with(b"HEAD ");
        let read = self.reader.read_for(input, view.now, out, Arrival { exchange, api, view, caller });
        let handled = read.transpose()?.unwrap_or_else(Err);
        self.since = view.now;
        match handled {
            Ok(Action::Respond(response)) | Err(response) => self.respond(api, view, response, out),
            Ok(Action::Wait(mut need, form)) => {
                if let Need::Transfer(transfer) = &mut need {
                    let delivery = &mut self.exchange.delivery;
                    delivery.keep_alive = false;
                    delivery.validates = false;
                    transfer.delivery = delivery.clone();
                }
                self.state = State::Waiting;
                self.exchange.form = form;
                return Some(need);
            }
        }
        let was_alone = is_new && input.is_empty() && !self.is_busy();
        if was_alone && matches!(self.served, Some(Served { route: HEALTH, status: 200, .. })) {
            api.probe.keep(request, &out[start..], &self.caller, view.now);
        }
        None
    }

    /// Writes a message of the core: the answer to the current request, or an event of the stream.
    pub fn answer(&mut self, api: &mut Api, view: View<'_>, message: &Message, out: &mut Vec<u8>) {
        match (self.state, message.body.bare()) {
            (State::Streaming, Body::Incident(it)) => self.stream(view, &answers::event(Some(it.seq), message), out),
            (State::Streaming, Body::Event(event)) => self.stream(view, &answers::event(Some(event.seq), message), out),
            (State::Streaming, Body::Change(_)) => self.stream(view, &answers::event(None, message), out),
            (State::Waiting, _) => {
                let response = self.exchange.form.response(message, &self.exchange.target, &self.caller, view);
                self.respond(api, view, response, out);
            }
            _ => {}
        }
    }

    /// Writes the response to the current request. Without such a request, the connection ends after the response.
    pub fn respond(&mut self, api: &mut Api, view: View<'_>, mut response: Response, out: &mut Vec<u8>) {
        let Exchange { mut delivery, route, .. } = std::mem::take(&mut self.exchange);
        let streams = response.content_type == EVENT_STREAM;
        delivery.keep_alive &= !streams;
        response.write(&delivery, api.date.at(view.wall), out);
        let (route, path) = route.map_or((ROUTES.len(), "other"), |route| (route, ROUTES[route].path));
        self.served = Some(Served { route, path, status: response.status, code: response.code, begun: self.since });
        self.since = view.now;
        self.state = if delivery.keep_alive { State::Reading } else { State::Closing };
        if streams && !delivery.head_only {
            self.state = State::Streaming;
            self.exchange.delivery = delivery;
            self.stream(view, b"retry: 1000\n\n", out);
        }
    }

    /// Writes a part of the event stream, or ends the stream if its token is no longer valid.
    pub fn stream(&mut self, view: View<'_>, part: &[u8], out: &mut Vec<u8>) {
        self.since = view.now;
        if view.authority.recheck(&self.caller.rights, view.wall.as_secs()).is_err() {
            self.end(out);
        } else if self.exchange.delivery.is_http_10 {
            out.extend_from_slice(part);
        } else {
            out.extend([format!("{:x}\r\n", part.len()).as_bytes(), part, b"\r\n"].concat());
        }
    }

    /// Ends the session, and its event stream if it has one.
    pub fn end(&mut self, out: &mut Vec<u8>) {
        if self.state == State::Streaming && !self.exchange.delivery.is_http_10 {
            out.extend_from_slice(b"0\r\n\r\n");
        }
        self.state = State::Closing;
    }

    /// When to call [`Session::expire`]. The core limits how long a request waits.
    pub fn deadline(&self) -> Option<Time> {
        match self.state {
            State::Reading => self.reader.deadline().or(Some(self.since + IDLE)),
            State::Streaming => Some(self.since + STREAM_KEEPALIVE),
            State::Waiting | State::Closing => None,
        }
    }

    /// Acts on a deadline that has passed.
    pub fn expire(&mut self, api: &mut Api, view: View<'_>, out: &mut Vec<u8>) {
        if self.state == State::Streaming {
            self.stream(view, b":\n\n", out);
        } else if self.reader.deadline().is_some() {
            self.since = view.now;
            let detail = "the request was too slow; expected its head within 10 s and its body within 30 s";
            self.respond(api, view, Response::refusal(408, detail), out);
        } else {
            self.end(out);
        }
    }

    /// Whether further requests must wait.
    pub fn is_busy(&self) -> bool {
        self.state != State::Reading
    }

    /// Whether a request waits for its response.
    pub fn is_waiting(&self) -> bool {
        self.state == State::Waiting
    }

    /// Whether the connection must end once its output is written.
    pub fn is_closing(&self) -> bool {
        self.state == State::Closing
    }
}

/// A request that is being read.
struct Arrival<'a> {
    exchange: &'a mut Exchange,
    api: &'a mut Api,
    view: View<'a>,
    caller: &'a mut Caller,
}

impl Receiver for Arrival<'_> {
    type Output = Handled;
    type Error = Response;

    /// Only the PUT of a shared value may have a long body. The sender is authorised before that body is read.
    fn allows_long_body(&mut self, head: &Head<'_>) -> Result<bool, Response> {
        if head.method != "PUT" || routes::find(head).is_none() {
            return Ok(false);
        }
        let admitted = self.exchange.admit(self.api, self.view, self.caller, head);
        // Until the body has been read, any response ends the connection.
        self.exchange.delivery.keep_alive = false;
        self.exchange.upload = Some(admitted.and_then(|_| self.api.uploads.begin())?);
        Ok(true)
    }

    fn streams_body(&self, head: &Head<'_>) -> bool {
        files::is_upload(head)
    }

    fn handle(self, head: &Head<'_>, body: &[u8]) -> Handled {
        let Arrival { exchange, api, view, caller } = self;
        let (route, arguments) = exchange.admit(api, view, caller, head)?;
        let mut context = Context { api, view, caller, head, body, arguments };
        if let Some(request) = upward::request(route, &context) {
            return Ok(Action::Wait(Need::Master(Box::new(request)), Form::Line));
        }
        let action = (route.handle)(&mut context)?;
        if let Action::Wait(..) = action {
            exchange.target = Target::of(head);
        }
        Ok(action)
    }
}

impl Exchange {
    /// Checks a request. Returns its route and the arguments in its path, or else the response.
    fn admit<'p>(
        &mut self,
        api: &Api,
        view: View<'_>,
        caller: &mut Caller,
        head: &Head<'p>,
    ) -> Result<(&'static Route, [&'p str; 2]), Response> {
        self.delivery = Delivery::of(head);
        // The body of a refused upload is not read.
        self.delivery.keep_alive &= !files::is_upload(head);
        let found = routes::find(head);
        self.route = found.map(|(number, _)| number);
        self.delivery.origin = api.sites.check_origin(head)?;
        if let Some((number, arguments)) = found
            && upward::needs_check_by_master(&ROUTES[number], head, caller, view)
        {
            caller.rights = Rights::Anonymous;
            caller.credential = None;
            return self.check_conditions(head).map(|()| (&ROUTES[number], arguments));
        }
        tokens::authenticate(caller, head, view)?;
        // A page that has pointed its name at this node has neither a token nor a certificate for that name.
        if !caller.encrypted && matches!(caller.rights, Rights::All | Rights::Open) {
            api.sites.check_host(head)?;
        }
        let Some((number, arguments)) = found else {
            return Err(routes::without_route(head, self.delivery.origin.is_some()));
        };
        let route = &ROUTES[number];
        let admits_user = caller.rights.user().is_some() && route.is_for_users();
        if !admits_user && !files::has_ticket(head, arguments[0], caller, view) {
            tokens::authorize(caller, head, route.permission)?;
        }
        self.check_conditions(head)?;
        // Probes must never be answered from a cache.
        self.delivery.validates &= route.permission != Some(Permission::Public) || !arguments[0].is_empty();
        Ok((route, arguments))
    }

    fn check_conditions(&self, head: &Head<'_>) -> Result<(), Response> {
        if head.list("content-encoding").any(|coding| !coding.eq_ignore_ascii_case("identity")) {
            return Err(Response::refusal(415, "the body must not be compressed").with("Accept-Encoding", "identity"));
        }
        // All tags are weak, and `If-Match` compares strongly.
        let changes = !self.delivery.validates;
        if head.list("if-match").any(|tag| tag != "*") || (changes && head.field("if-none-match").is_some()) {
            return Err(Response::refusal(412, "only GET and HEAD with If-None-Match can be conditional"));
        }
        Ok(())
    }
}
