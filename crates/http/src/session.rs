//! The session of one HTTP connection. It handles one request at a time, so responses keep the order of their requests.
//!
//! [`HttpSession::poll`] answers a request or returns what it needs from the event loop. The session is then busy until
//! [`HttpSession::answer`] or [`HttpSession::respond`], and further input must wait.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use mutirao_auth::Rights;
use mutirao_http_framing::{Head, Reader, RequestHandler};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, ErrorCode, Message, Permission, ServerId, Token};

use super::answers::{self, AnswerFormat};
use super::context::{HandlerResult, RequestContext, RequestTarget, RouteAction};
use super::response::{EVENT_STREAM, ResponseOptions};
use super::routes::{self, HEALTH, HttpRoute, ROUTES};
use super::values::UploadCounter;
use super::{
    Api, FileRequest, ForwardedRequest, NodeListing, NodeView, Response, ServerRegistration, files, forwarding, tokens,
};

/// A connection is closed after this time without a request. Common load balancers close theirs first, after 60 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// The interval at which an idle event stream gets an SSE comment, so that proxies keep it open.
const STREAM_KEEPALIVE: Duration = Duration::from_secs(15);

/// The client of an HTTP connection.
pub struct HttpCaller {
    pub(super) ip: IpAddr,
    /// The local address that the client connected to.
    pub(super) local: SocketAddr,
    pub(super) encrypted: bool,
    /// The client's rights without a token.
    pub(super) basic_rights: Rights,
    /// Whether the client has presented a certificate, which identifies it instead of its account.
    pub has_certificate: bool,
    /// The rights of the current request.
    pub rights: Rights,
    /// The token from which `rights` were derived. It is cached because clients resend it, and comparing is cheaper
    /// than verifying.
    pub(super) credential: Option<Token>,
    /// The nonce that this connection was given for a proof, until it is used.
    pub(super) nonce: Option<String>,
    /// Whether a browser may be asked for a token on this connection.
    pub may_prompt: bool,
}

impl HttpCaller {
    pub fn new(ip: IpAddr, local: SocketAddr, encrypted: bool, rights: Rights) -> HttpCaller {
        let may_prompt = encrypted || ip.is_loopback() || ip == local.ip();
        HttpCaller {
            ip,
            local,
            encrypted,
            basic_rights: rights.clone(),
            has_certificate: false,
            rights,
            credential: None,
            nonce: None,
            may_prompt,
        }
    }

    /// The base URL of a node, with the scheme that this caller uses.
    pub(super) fn url_of(&self, node: &Address) -> String {
        format!("{}://{node}", if self.encrypted { "https" } else { "http" })
    }
}

/// Work that the event loop must do to complete a request.
pub enum PendingAction {
    /// Check the caller's rights for this message, and pass it to the core.
    Core(Body),
    /// Check the caller's rights for this message, and relay it to another master.
    Peer(ServerId, Body),
    /// Respond with the state of the cluster, or with a stream of its changes.
    Dashboard { streams: bool },
    /// Ask the other masters for their workers, and respond with the list.
    NodeListing(Box<NodeListing>),
    /// Pass the request on to the master of this worker.
    Master(Box<ForwardedRequest>),
    /// Handle this body of a `POST /lab` request.
    Lab(Box<serde_json::Value>),
    /// Respond with the members of the lab.
    Presence,
    /// Respond with the metrics.
    Metrics,
    /// Look up the host of this server, and respond with
    /// [`ServerRegistry::on_resolved`](super::ServerRegistry::on_resolved).
    Resolve(Box<ServerRegistration>),
    /// Hand the connection and its remaining input over to a file transfer.
    Transfer(Box<FileRequest>),
}

/// A record of a completed request, for the metrics.
pub struct ServedRequest {
    /// The index of the route, or the number of routes if none matched.
    pub route: usize,
    pub path: &'static str,
    pub status: u16,
    pub code: Option<ErrorCode>,
    pub started_at: Time,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SessionState {
    Reading,
    Waiting,
    Streaming,
    Closing,
}

/// The state of the current request that is needed to write its response.
#[derive(Default)]
struct CurrentRequest {
    options: ResponseOptions,
    route: Option<usize>,
    form: AnswerFormat,
    target: RequestTarget,
    /// Counts this request towards the limit on concurrent large uploads, for as long as it is set.
    upload: Option<UploadCounter>,
}

/// One HTTP connection.
pub struct HttpSession {
    reader: Reader,
    pub caller: HttpCaller,
    state: SessionState,
    /// When the last request was complete, or something was last written.
    last_activity: Time,
    current: CurrentRequest,
    /// The response just written. The event loop takes it after each call.
    pub served: Option<ServedRequest>,
}

impl HttpSession {
    pub fn new(caller: HttpCaller, now: Time) -> HttpSession {
        let (reader, current) = Default::default();
        HttpSession { reader, caller, state: SessionState::Reading, last_activity: now, current, served: None }
    }

    /// Reads at most one request from `input`. The session must not be busy.
    pub fn poll(
        &mut self,
        api: &mut Api,
        view: NodeView<'_>,
        input: &mut &[u8],
        out: &mut Vec<u8>,
    ) -> Option<PendingAction> {
        debug_assert!(!self.is_busy());
        let request = *input;
        let start = out.len();
        let is_new = self.reader.deadline().is_none();
        if is_new && let Some(response) = api.probe.response_to(request, &self.caller, view.now) {
            out.extend_from_slice(response);
            *input = &[];
            self.last_activity = view.now;
            self.served = Some(ServedRequest {
                route: HEALTH,
                path: ROUTES[HEALTH].path,
                status: 200,
                code: None,
                started_at: view.now,
            });
            return None;
        }
        let current = &mut self.current;
        let caller = &mut self.caller;
        current.options.head_only |= is_new && input.starts_with(b"HEAD ");
        let read =
            self.reader.read_with_handler(input, view.now, out, RequestDispatcher { current, api, view, caller });
        let handled = read.transpose()?.unwrap_or_else(Err);
        self.last_activity = view.now;
        match handled {
            Ok(RouteAction::Respond(response)) | Err(response) => self.respond(api, view, response, out),
            Ok(RouteAction::Wait(mut action, form)) => {
                if let PendingAction::Transfer(transfer) = &mut action {
                    let options = &mut self.current.options;
                    options.keep_alive = false;
                    options.has_etag = false;
                    transfer.options = options.clone();
                }
                self.state = SessionState::Waiting;
                self.current.form = form;
                return Some(action);
            }
        }
        let is_single_request = is_new && input.is_empty() && !self.is_busy();
        if is_single_request && matches!(self.served, Some(ServedRequest { route: HEALTH, status: 200, .. })) {
            api.probe.store(request, &out[start..], &self.caller, view.now);
        }
        None
    }

    /// Writes a message from the core: the answer to the current request, or a stream event.
    pub fn answer(&mut self, api: &mut Api, view: NodeView<'_>, message: &Message, out: &mut Vec<u8>) {
        match (self.state, &message.body) {
            (SessionState::Streaming, Body::Event(event)) => {
                self.stream(view, &answers::event(Some(event.seq), message), out)
            }
            (SessionState::Streaming, Body::Change(_)) => self.stream(view, &answers::event(None, message), out),
            (SessionState::Waiting, _) => {
                let response = self.current.form.response(message, &self.current.target, &self.caller, view);
                self.respond(api, view, response, out);
            }
            _ => {}
        }
    }

    /// Writes the response to the current request. If there is no current request, the connection is closed afterwards.
    pub fn respond(&mut self, api: &mut Api, view: NodeView<'_>, mut response: Response, out: &mut Vec<u8>) {
        let CurrentRequest { mut options, route, .. } = std::mem::take(&mut self.current);
        let streams = response.content_type == EVENT_STREAM;
        options.keep_alive &= !streams;
        response.write(&options, api.date.at(view.wall), out);
        let (route, path) = route.map_or((ROUTES.len(), "other"), |route| (route, ROUTES[route].path));
        self.served = Some(ServedRequest {
            route,
            path,
            status: response.status,
            code: response.code,
            started_at: self.last_activity,
        });
        self.last_activity = view.now;
        self.state = if options.keep_alive { SessionState::Reading } else { SessionState::Closing };
        if streams && !options.head_only {
            self.state = SessionState::Streaming;
            self.current.options = options;
            self.stream(view, b"retry: 1000\n\n", out);
        }
    }

    /// Writes a part of the event stream, or ends the stream if its token is no longer valid.
    pub fn stream(&mut self, view: NodeView<'_>, part: &[u8], out: &mut Vec<u8>) {
        self.last_activity = view.now;
        if view.authority.recheck(&self.caller.rights, view.wall.as_secs()).is_err() {
            self.end(out);
        } else if self.current.options.is_http_10 {
            out.extend_from_slice(part);
        } else {
            out.extend([format!("{:x}\r\n", part.len()).as_bytes(), part, b"\r\n"].concat());
        }
    }

    /// Ends the session, and its event stream if it has one.
    pub fn end(&mut self, out: &mut Vec<u8>) {
        if self.state == SessionState::Streaming && !self.current.options.is_http_10 {
            out.extend_from_slice(b"0\r\n\r\n");
        }
        self.state = SessionState::Closing;
    }

    /// When to call [`HttpSession::expire`]. A waiting request has no deadline here, because the core times it out.
    pub fn deadline(&self) -> Option<Time> {
        match self.state {
            SessionState::Reading => self.reader.deadline().or(Some(self.last_activity + IDLE_TIMEOUT)),
            SessionState::Streaming => Some(self.last_activity + STREAM_KEEPALIVE),
            SessionState::Waiting | SessionState::Closing => None,
        }
    }

    /// Handles an expired deadline.
    pub fn expire(&mut self, api: &mut Api, view: NodeView<'_>, out: &mut Vec<u8>) {
        if self.state == SessionState::Streaming {
            self.stream(view, b":\n\n", out);
        } else if self.reader.deadline().is_some() {
            self.last_activity = view.now;
            let detail = "the request was too slow; expected its headers within 10 s and its body within 30 s";
            self.respond(api, view, Response::refusal(408, detail), out);
        } else {
            self.end(out);
        }
    }

    /// Whether further requests must wait.
    pub fn is_busy(&self) -> bool {
        self.state != SessionState::Reading
    }

    /// Whether a request is waiting for its response.
    pub fn is_waiting(&self) -> bool {
        self.state == SessionState::Waiting
    }

    /// Whether the connection must end once its output is written.
    pub fn is_closing(&self) -> bool {
        self.state == SessionState::Closing
    }
}

/// Authorises and routes the request that is being read.
struct RequestDispatcher<'a> {
    current: &'a mut CurrentRequest,
    api: &'a mut Api,
    view: NodeView<'a>,
    caller: &'a mut HttpCaller,
}

impl RequestHandler for RequestDispatcher<'_> {
    type Output = HandlerResult;
    type Error = Response;

    /// Only the PUT of a shared value may have a long body. The sender is authorised before that body is read.
    fn allows_long_body(&mut self, head: &Head<'_>) -> Result<bool, Response> {
        if head.method != "PUT" || routes::find(head).is_none() {
            return Ok(false);
        }
        let admitted = self.current.admit(self.api, self.view, self.caller, head);
        // Until the body has been read, any response ends the connection.
        self.current.options.keep_alive = false;
        self.current.upload = Some(admitted.and_then(|_| self.api.uploads.begin())?);
        Ok(true)
    }

    fn streams_body(&self, head: &Head<'_>) -> bool {
        files::is_upload(head)
    }

    fn handle(self, head: &Head<'_>, body: &[u8]) -> HandlerResult {
        let RequestDispatcher { current, api, view, caller } = self;
        let (route, arguments) = current.admit(api, view, caller, head)?;
        let mut context = RequestContext { api, view, caller, head, body, arguments };
        if let Some(request) = forwarding::request(route, &context) {
            return Ok(RouteAction::Wait(PendingAction::Master(Box::new(request)), AnswerFormat::Line));
        }
        let action = (route.handle)(&mut context)?;
        if let RouteAction::Wait(..) = action {
            current.target = RequestTarget::from_head(head);
        }
        Ok(action)
    }
}

impl CurrentRequest {
    /// Authorises and routes a request. Returns its route and path arguments, or the response to send instead.
    fn admit<'p>(
        &mut self,
        api: &Api,
        view: NodeView<'_>,
        caller: &mut HttpCaller,
        head: &Head<'p>,
    ) -> Result<(&'static HttpRoute, [&'p str; 2]), Response> {
        self.options = ResponseOptions::from_request(head);
        // A refused upload's body is not read, so the connection cannot be reused.
        self.options.keep_alive &= !files::is_upload(head);
        let found = routes::find(head);
        self.route = found.map(|(number, _)| number);
        self.options.origin = api.sites.check_origin(head)?;
        if let Some((number, arguments)) = found
            && forwarding::needs_check_by_master(&ROUTES[number], head, caller, view)
        {
            caller.rights = Rights::Anonymous;
            caller.credential = None;
            return self.check_conditions(head).map(|()| (&ROUTES[number], arguments));
        }
        tokens::authenticate(caller, head, view)?;
        // Guard against DNS rebinding. The check is not needed with a token or TLS: an attacker's page has neither a
        // token nor a certificate for its host name.
        if !caller.encrypted && matches!(caller.rights, Rights::All | Rights::Open | Rights::OtherAccount) {
            api.sites.check_host(head)?;
        }
        let Some((number, arguments)) = found else {
            return Err(routes::fallback_response(head, self.options.origin.is_some()));
        };
        let route = &ROUTES[number];
        let admits_user = caller.rights.user().is_some() && route.is_for_users();
        if !admits_user && !files::has_ticket(head, arguments[0], caller, view) {
            tokens::authorize(caller, head, route.permission)?;
        }
        self.check_conditions(head)?;
        // Give public routes without path arguments no ETag. They include the health probes, which must never be
        // answered from a cache.
        self.options.has_etag &= route.permission != Some(Permission::Public) || !arguments[0].is_empty();
        Ok((route, arguments))
    }

    fn check_conditions(&self, head: &Head<'_>) -> Result<(), Response> {
        if head.list("content-encoding").any(|coding| !coding.eq_ignore_ascii_case("identity")) {
            return Err(
                Response::refusal(415, "the body must not be compressed").with_header("Accept-Encoding", "identity")
            );
        }
        // `If-Match` can never match a specific tag: it needs a strong comparison, and all our ETags are weak.
        let changes = !self.options.has_etag;
        if head.list("if-match").any(|tag| tag != "*") || (changes && head.field("if-none-match").is_some()) {
            return Err(Response::refusal(
                412,
                "conditional requests are supported only for GET and HEAD, with If-None-Match",
            ));
        }
        Ok(())
    }
}
