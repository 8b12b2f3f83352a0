//! The route table, and the matching of requests to routes.

use mutirao_http_framing::Head;
use mutirao_wire::{MAX_QUOTE, Permission, quote};

use super::context::{HandlerResult, RequestContext};
use super::response::{Response, TEXT};
use super::{cluster_nodes, documents, files, redirect, rpc, servers, status, tasks, tokens, values};
use crate::dashboard;

/// One method on one path.
pub(super) struct HttpRoute {
    /// The HTTP method. `GET` routes also serve `HEAD`.
    pub(super) method: &'static str,
    /// The path pattern, with at most two `{placeholder}` segments. `{key}` matches the whole rest of the path.
    pub(super) path: &'static str,
    /// The minimum permission, or `None` for any token. A request for the core also needs the permission of its task.
    pub(super) permission: Option<Permission>,
    pub(super) summary: &'static str,
    pub(super) handle: fn(&mut RequestContext<'_>) -> HandlerResult,
}

macro_rules! routes {
    (@needs AnyToken) => { None };
    (@needs $permission:ident) => { Some(Permission::$permission) };
    ($($method:ident $path:literal $permission:ident $handle:path, $summary:literal;)+) => {
        /// All routes. They are searched in this order, so the busiest come first.
        pub(super) const ROUTES: &[HttpRoute] = &[$( HttpRoute {
            method: stringify!($method),
            path: $path,
            permission: routes!(@needs $permission),
            summary: $summary,
            handle: $handle,
        } ),+];
    };
}

/// The index of `/health` in the route table.
pub(super) const HEALTH: usize = 0;

routes! {
    GET "/health" Public status::health, "Whether the node is running";
    POST "/rpc/{service}/{method}" Submit rpc::call, "Call a method anywhere in the cluster";
    POST "/jobs" Submit tasks::submit, "Submit a job";
    GET "/jobs" Read tasks::jobs, "List the jobs";
    GET "/jobs/{id}" Read tasks::result, "Read a job, or wait for it to finish";
    DELETE "/jobs/{id}" Submit tasks::cancel, "Cancel a job";
    GET "/events" Read tasks::events, "Follow the events of the node";
    GET "/values/{key}" Read values::get, "Read a shared value";
    PUT "/values/{key}" Submit values::put, "Set a shared value";
    DELETE "/values/{key}" Submit values::delete, "Delete a shared value";
    GET "/values" Read tasks::keys, "List the keys of the shared values";
    GET "/watch" Read tasks::watch, "Follow the shared values";
    PUT "/files/{set}/{name}" Submit files::handle_set, "Upload an input for a job";
    GET "/files/{set}/{name}" Submit files::handle_set, "Download an input";
    GET "/files/{set}" Submit files::handle_set, "List the inputs in a file set";
    POST "/files/{set}" Submit files::handle_set, "Keep a file set while jobs are still being submitted with it";
    DELETE "/files/{set}" Submit files::handle_set, "Delete a file set that no job uses";
    GET "/results/{id}/{name}" Read files::handle_results, "Download a file that a job has written";
    GET "/results/{id}" Read files::handle_results, "List the files that a job has written";
    GET "/inputs/{id}" Read files::handle_inputs, "List the files that were sent with a job";
    GET "/store" Public files::link, "Open a connection that transfers files by content hash";
    GET "/tasks/{task}" Public tasks::any, "Send a read-only request";
    POST "/tasks/{task}" Public tasks::any, "Send a task";
    GET "/" Read redirect::home, "The dashboard for browsers; otherwise node details, or a redirect if busy";
    GET "/livez" Public status::live, "Liveness probe";
    GET "/healthz" Public status::live, "Liveness probe, under its older name";
    GET "/readyz" Public status::ready, "Readiness probe";
    GET "/metrics" Read status::metrics, "Metrics for Prometheus";
    GET "/ping" Read status::ping, "The address of this node";
    GET "/load" Read status::load, "The load of this node";
    GET "/redirect" Read redirect::to_best, "Redirect to the best peer";
    GET "/nodes" Read servers::list, "List the healthy masters and registered servers";
    POST "/register" Work servers::register, "Register an HTTP server for 15 seconds";
    GET "/cluster/status" Read status::cluster, "Count the nodes that this node knows";
    GET "/cluster/nodes" Read cluster_nodes::nodes, "List the masters and workers of the cluster";
    GET "/cluster/state" Read dashboard::state, "All masters, workers, queues and events, as the dashboard shows them";
    GET "/cluster/stream" Read dashboard::stream, "Stream the dashboard's state: a snapshot, then changes";
    GET "/lab" Read dashboard::presence, "The members of a lab, with their last contact and version";
    GET "/local/services" Read rpc::services, "List the services of this node and its workers";
    GET "/local/services/{service}" Read rpc::service, "Show one service of this node or its workers";
    POST "/local/call/{service}/{method}" Submit rpc::call_local, "Call a method on this node or its workers";
    GET "/debug/registry" Read rpc::methods, "List the methods of this node and its workers";
    POST "/admin/broadcast" Admin rpc::broadcast, "Call a method on every node";
    GET "/backup" Admin files::backup, "Download a backup of this master";
    DELETE "/cache" Admin rpc::invalidate, "Drop cached results on every node";
    POST "/auth/token" AnyToken tokens::exchange, "Exchange a token for one with equal or fewer rights";
    POST "/auth/revoke" Admin tokens::revoke, "Revoke a token on every node";
    POST "/lab" Public tokens::join, "Join a lab with an invitation, or renew the credentials of a member";
    GET "/openapi.json" Read documents::serve, "This API as OpenAPI";
    GET "/docs" Read documents::serve, "This API as a page";
    GET "/redoc" Read documents::serve, "The same page";
    GET "/assets/{file}" Read documents::serve, "Styles and scripts of the pages";
}

/// The routes that a token with the role `user` may use. Each is safe for one of three reasons: it reveals no state,
/// its task is authorised as in the line protocol, or its handler checks who owns the files.
const USER_ROUTES: [&str; 18] = [
    "/rpc/{service}/{method}",
    "/local/call/{service}/{method}",
    "/jobs",
    "/jobs/{id}",
    "/events",
    "/values",
    "/values/{key}",
    "/watch",
    "/files/{set}",
    "/files/{set}/{name}",
    "/inputs/{id}",
    "/results/{id}",
    "/results/{id}/{name}",
    "/tasks/{task}",
    "/openapi.json",
    "/docs",
    "/redoc",
    "/assets/{file}",
];

impl HttpRoute {
    pub(super) fn is_for_users(&self) -> bool {
        USER_ROUTES.contains(&self.path)
    }

    /// The segments of `path` that match the placeholders. `None` if the path does not match this route.
    fn arguments<'p>(&self, path: &'p str) -> Option<[&'p str; 2]> {
        let Some((fixed, open)) = self.path.split_once('{') else { return (self.path == path).then_some(["", ""]) };
        let mut segments = path.strip_prefix(fixed)?.split(|letter| letter == '/' && open != "key}");
        let mut next = || segments.next().filter(|segment| !segment.is_empty());
        let arguments = [next()?, if open.contains('{') { next()? } else { "" }];
        let needs_post = (self.method, fixed) == ("GET", "/tasks/") && tasks::is_never_safe(arguments[0]);
        (segments.next().is_none() && !needs_post).then_some(arguments)
    }
}

/// Returns the index of the route that matches a request, and its path arguments.
pub(super) fn find<'p>(head: &Head<'p>) -> Option<(usize, [&'p str; 2])> {
    let method = if head.method == "HEAD" { "GET" } else { head.method };
    let mut candidates = ROUTES.iter().enumerate().filter(|(_, route)| route.method == method);
    candidates.find_map(|(number, route)| Some((number, route.arguments(head.path)?)))
}

/// The response to `OPTIONS`, and to any other request without a route. `is_cors` is set if the request comes from an
/// allowed cross-site origin.
pub(super) fn fallback_response(head: &Head<'_>, is_cors: bool) -> Response {
    let has =
        |method| ROUTES.iter().any(|it| it.method == method && (head.path == "*" || it.arguments(head.path).is_some()));
    let methods = [("GET", "GET, HEAD, "), ("POST", "POST, "), ("PUT", "PUT, "), ("DELETE", "DELETE, ")];
    let allowed: String = methods.into_iter().filter(|(method, _)| has(*method)).map(|(_, names)| names).collect();
    let path = quote(head.path, MAX_QUOTE);
    if allowed.is_empty() {
        return Response::refusal(404, format!("there is no `{path}` here; /docs lists all paths"));
    }
    let allowed = allowed + "OPTIONS";
    let response = match head.method {
        "OPTIONS" if is_cors => Response::new(TEXT, &[])
            .status(204)
            .with_header("Access-Control-Allow-Methods", &allowed)
            .with_header("Access-Control-Allow-Headers", "Authorization, Content-Type, If-None-Match"),
        "OPTIONS" => Response::new(TEXT, &[]).status(204),
        _ => Response::refusal(405, format!("`{path}` allows only {allowed}")),
    };
    response.with_header("Allow", &allowed)
}
