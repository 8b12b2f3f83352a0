//! The input and result types of route handlers, and parameter parsing. An invalid parameter gives a 400 response.

use std::borrow::Cow;

use mutirao_http_framing::Head;
use mutirao_wire::{Address, Body, ErrorCode, MAX_QUOTE, json_mistake, quote};
use serde::Deserialize;

use super::answers::AnswerFormat;
use super::{Api, HttpCaller, NodeView, PendingAction, Response};

/// Maximum number of entries on one page of a list.
const PAGE_SIZE: usize = mutirao_wire::WORKERS_PAGE;

/// One request, with everything that its handler needs.
pub(super) struct RequestContext<'a> {
    pub(super) api: &'a mut Api,
    pub(super) view: NodeView<'a>,
    pub(super) caller: &'a HttpCaller,
    pub(super) head: &'a Head<'a>,
    pub(super) body: &'a [u8],
    /// The path segments that match the route's `{placeholders}`, not yet percent-decoded.
    pub(super) arguments: [&'a str; 2],
}

/// The outcome of a route handler.
pub(super) enum RouteAction {
    Respond(Response),
    /// The event loop must do something first. If that yields an answer from the core, it is sent in this format.
    Wait(PendingAction, AnswerFormat),
}

/// The result of a handler. The error is sent like any other response.
pub(super) type HandlerResult = Result<RouteAction, Response>;

pub(super) fn respond(response: Response) -> HandlerResult {
    Ok(RouteAction::Respond(response))
}

pub(super) fn ask_core(request: Body, form: AnswerFormat) -> HandlerResult {
    Ok(RouteAction::Wait(PendingAction::Core(request), form))
}

/// The error for a parameter or field with an invalid value.
pub(super) fn invalid(name: &str, value: &str, expected: &str) -> Response {
    Response::error(ErrorCode::BadField, format!("`{name}` is `{}`; expected {expected}", quote(value, MAX_QUOTE)))
}

impl<'a> RequestContext<'a> {
    pub(super) fn argument(&self, nth: usize) -> Cow<'a, str> {
        percent_encoding::percent_decode_str(self.arguments[nth]).decode_utf8_lossy()
    }

    pub(super) fn parameters(&self) -> form_urlencoded::Parse<'a> {
        form_urlencoded::parse(self.head.query.as_bytes())
    }

    pub(super) fn parameter(&self, name: &str) -> Option<Cow<'a, str>> {
        self.parameters().find(|(key, _)| key == name).map(|(_, value)| value)
    }

    /// Parses an optional query parameter with the given function.
    pub(super) fn parse_parameter<T>(
        &self,
        name: &str,
        expected: &str,
        read: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, Response> {
        self.parameter(name).map(|value| read(&value).ok_or_else(|| invalid(name, &value, expected))).transpose()
    }

    /// The number of redirects that the client has followed.
    pub(super) fn hops(&self) -> Result<u32, Response> {
        let in_field = self.head.field("x-redirect-count").and_then(|count| count.parse().ok());
        Ok(self.parse_parameter("hops", "a whole number", |hops| hops.parse().ok())?.max(in_field).unwrap_or(0))
    }

    /// Parses the body as JSON, or `empty` if there is no body. The content type is ignored, because `curl -d` sends
    /// the wrong one.
    pub(super) fn json<T: Deserialize<'a>>(&self, empty: &'a str) -> Result<T, Response> {
        let body = Some(self.json_bytes()).filter(|body| !body.is_empty()).unwrap_or(empty.as_bytes());
        serde_json::from_slice(body).map_err(|error| match json_mistake(body) {
            _ if error.is_data() => Response::error(ErrorCode::BadField, format!("the body is invalid: {error}")),
            Some(cause) => Response::error(ErrorCode::BadJson, format!("the body is not JSON: {cause}")),
            None => Response::error(ErrorCode::BadJson, format!("the body is not JSON: {error}")),
        })
    }

    /// Like [`RequestContext::json`], for a body that must be an object.
    pub(super) fn object<T: Deserialize<'a>>(&self) -> Result<T, Response> {
        if self.json_bytes().first().is_some_and(|first| *first != b'{') {
            self.json::<serde::de::IgnoredAny>("")?;
            return Err(Response::error(ErrorCode::NotAnObject, "the body is JSON, but not an object"));
        }
        self.json("{}")
    }

    fn json_bytes(&self) -> &'a [u8] {
        self.body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(self.body).trim_ascii()
    }

    /// Responds with the page of `entries` selected by `after` and `limit`, sorted by key. `more` says that further
    /// entries exist beyond `entries`.
    pub(super) fn page<T>(
        &self,
        entries: Vec<(String, T)>,
        more: bool,
        render: impl FnOnce(Vec<T>) -> serde_json::Value,
    ) -> HandlerResult {
        respond(self.paging()?.respond(entries, more, render))
    }

    /// Parses the request's pagination parameters.
    pub(super) fn paging(&self) -> Result<Paging, Response> {
        let limit = self.parse_parameter("limit", "1 to 100", |limit| {
            limit.parse().ok().filter(|it| (1..=PAGE_SIZE).contains(it))
        })?;
        let after = self.parameter("after").unwrap_or_default().into_owned();
        Ok(Paging { limit: limit.unwrap_or(PAGE_SIZE), after, target: RequestTarget::from_head(self.head) })
    }

    /// The address at which other nodes can reach this one.
    pub(super) fn own_address(&self) -> Address {
        self.view.node.config().advertise.clone().unwrap_or_else(|| Address::of(self.caller.local))
    }

    /// The URL of another node for this caller. `None` if the node listens only on loopback, and the caller is remote.
    pub(super) fn url_of(&self, node: &Address) -> Option<String> {
        Some(self.caller.url_of(&self.view.node.address_for(node, self.caller.local, self.caller.ip)?))
    }

    /// Redirects a request from this worker to `target` on its master. Fails if the caller cannot reach the master.
    pub(super) fn redirect_to_master(&self, master: &Address, target: &str) -> Response {
        let Some(url) = self.url_of(master) else {
            let detail = "the master of this worker listens only on loopback; ask it on its own machine";
            return Response::error(mutirao_wire::ErrorCode::NotAMaster, detail);
        };
        Response::json(&serde_json::json!({ "redirected_to": url }))
            .status(307)
            .with_header("Location", &(url + target))
    }

    pub(super) fn own_url(&self) -> String {
        self.caller.url_of(&self.own_address())
    }
}

/// The pagination parameters of a list request.
pub(super) struct Paging {
    limit: usize,
    /// The last key of the previous page. Empty for the first one.
    pub(super) after: String,
    target: RequestTarget,
}

impl Paging {
    /// Like [`RequestContext::page`].
    pub(super) fn respond<T>(
        &self,
        mut entries: Vec<(String, T)>,
        more: bool,
        render: impl FnOnce(Vec<T>) -> serde_json::Value,
    ) -> Response {
        entries.retain(|(key, _)| *key > self.after);
        entries.sort_by(|one, other| one.0.cmp(&other.0));
        entries.dedup_by(|one, other| one.0 == other.0);
        let more = more || entries.len() > self.limit;
        entries.truncate(self.limit);
        let (keys, entries): (Vec<String>, Vec<T>) = entries.into_iter().unzip();
        let response = Response::json(&render(entries));
        match keys.last().filter(|_| more) {
            Some(last) => self.target.link_next(response, "after", last),
            None => response,
        }
    }
}

/// The path and query of a request, from which links are made.
#[derive(Default)]
pub(super) struct RequestTarget(String, String);

impl RequestTarget {
    pub(super) fn from_head(head: &Head<'_>) -> RequestTarget {
        RequestTarget(head.path.to_owned(), head.query.to_owned())
    }

    /// Returns the target with one query parameter added or replaced.
    pub(super) fn with_parameter(&self, name: &str, value: &str) -> String {
        let others = form_urlencoded::parse(self.1.as_bytes()).filter(|(key, _)| !key.eq_ignore_ascii_case(name));
        let mut query = form_urlencoded::Serializer::new(String::new());
        format!("{}?{}", self.0, query.extend_pairs(others).append_pair(name, value).finish())
    }

    /// Returns a query string with only this parameter, or an empty string if it is absent.
    pub(super) fn query_with_only(&self, name: &str) -> String {
        let found = self.1.split('&').find(|pair| pair.split_once('=').is_some_and(|(key, _)| key == name));
        found.map(|pair| format!("?{pair}")).unwrap_or_default()
    }

    /// Adds a `Link` header for the next page, which is selected by setting `name` to `value`.
    pub(super) fn link_next(&self, response: Response, name: &str, value: &str) -> Response {
        response.with_header("Link", &format!("<{}>; rel=\"next\"", self.with_parameter(name, value)))
    }
}
