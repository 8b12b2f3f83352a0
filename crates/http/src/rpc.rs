//! Routes that list and call services, with paths and fields compatible with the P2P Core program.

use mutirao_wire::time::parse_duration;
use mutirao_wire::{
    Body, Broadcast, Call, DEFAULT_CALL, ErrorCode, Json, MAX_CALL, MAX_HOPS, MAX_JSON_BYTES, Role, ServiceName,
    ServiceOffer,
};
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::Response;
use super::answers::AnswerFormat;
use super::context::{HandlerResult, RequestContext, ask_core, invalid, respond};

pub(super) fn call(context: &mut RequestContext<'_>) -> HandlerResult {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct RpcBody<'a> {
        #[serde(borrow)]
        params: Option<&'a RawValue>,
        id: Option<&'a RawValue>,
        /// Ignored: clients repeat the method from the path here.
        #[serde(rename = "method")]
        _method: Option<&'a RawValue>,
        #[serde(rename = "jsonrpc")]
        _version: Option<&'a RawValue>,
    }
    let RpcBody { params, id, .. } = context.object()?;
    let call = read_call(context, &context.argument(0), &context.argument(1), or_null(params))?;
    ask_core(Body::Call(Box::new(call)), AnswerFormat::Rpc(or_null(id)))
}

pub(super) fn call_local(context: &mut RequestContext<'_>) -> HandlerResult {
    let call = read_call(context, &context.argument(0), &context.argument(1), or_null(context.json("null")?))?;
    // Set the hop count to the maximum, so that the call is neither redirected nor forwarded to a peer.
    ask_core(Body::Call(Box::new(Call { hops: MAX_HOPS, ..call })), AnswerFormat::LocalCall)
}

pub(super) fn broadcast(context: &mut RequestContext<'_>) -> HandlerResult {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct RpcBody<'a> {
        method: String,
        #[serde(borrow)]
        params: Option<&'a RawValue>,
        target_role: Option<String>,
    }
    let RpcBody { method, params, target_role } = context.object()?;
    let names = method.split_once(['/', '.']).ok_or_else(|| invalid("method", &method, "service/method"))?;
    let role = match target_role.as_deref() {
        None => None,
        Some("coordinator" | "master") => Some(Role::Master),
        Some("worker") => Some(Role::Worker),
        Some(other) => return Err(invalid("target_role", other, "coordinator, master or worker")),
    };
    broadcast_call(read_call(context, names.0, names.1, or_null(params))?, role)
}

pub(super) fn invalidate(context: &mut RequestContext<'_>) -> HandlerResult {
    let mut scope = json!({});
    for key in ["service", "method"] {
        if let Some(value) = context.parameter(key) {
            scope[key] = name(key, &value)?.as_str().into();
        }
    }
    broadcast_call(read_call(context, "system", "invalidate", Json::of(&scope))?, None)
}

fn broadcast_call(Call { service, method, params, timeout, .. }: Call, role: Option<Role>) -> HandlerResult {
    let broadcast = Broadcast { service, method, params, timeout, role, local: false, ignored: None };
    ask_core(Body::Broadcast(Box::new(broadcast)), AnswerFormat::Broadcast)
}

fn read_call(context: &RequestContext<'_>, service: &str, method: &str, params: Json) -> Result<Call, Response> {
    if params.as_str().len() > MAX_JSON_BYTES {
        return Err(Response::refusal(413, format!("the parameters are longer than {MAX_JSON_BYTES} bytes")));
    }
    let within_limits = |text: &str| parse_duration(text).filter(|it| it.as_millis() > 0 && *it <= MAX_CALL);
    let timeout =
        context.parse_parameter("timeout", "a duration from 1ms to 1h", within_limits)?.unwrap_or(DEFAULT_CALL);
    let service = name("service", service)?;
    let method = name("method", method)?;
    Ok(Call { service, method, params, timeout, hops: context.hops()?, ignored: None })
}

pub(super) fn name(key: &str, text: &str) -> Result<ServiceName, Response> {
    ServiceName::new(text).ok_or_else(|| invalid(key, text, "1 to 64 letters, digits, `_` and `-`"))
}

fn or_null(value: Option<&RawValue>) -> Json {
    Json::trusted(value.map_or("null", RawValue::get))
}

pub(super) fn services(context: &mut RequestContext<'_>) -> HandlerResult {
    let offers = context.view.node.local_services().into_iter().map(|offer| (offer.name.to_string(), offer));
    context.page(offers.collect(), false, |offers| {
        let services: Value = offers.iter().map(|offer| (offer.name.as_str(), describe(offer))).collect();
        json!({ "services": services, "registry_methods": paths(&offers) })
    })
}

pub(super) fn service(context: &mut RequestContext<'_>) -> HandlerResult {
    let name = name("service", &context.argument(0))?;
    let offer = context.view.node.local_services().into_iter().find(|offer| offer.name == name);
    let missing = || Response::error(ErrorCode::NoService, format!("neither this node nor its workers offer `{name}`"));
    respond(Response::json(&describe(&offer.ok_or_else(missing)?)))
}

pub(super) fn methods(context: &mut RequestContext<'_>) -> HandlerResult {
    let all = paths(&context.view.node.local_services());
    let entries = all.iter().map(|path| (path.clone(), path)).collect();
    context.page(entries, false, |page| json!({ "registered_methods": page, "total_methods": all.len() }))
}

fn describe(offer: &ServiceOffer) -> Value {
    let methods: Vec<&str> = offer.methods.iter().map(ServiceName::as_str).collect();
    let mut service = json!({ "name": offer.name.as_str(), "methods": methods, "status": "running" });
    for (key, text) in [("version", offer.version()), ("description", offer.description())] {
        if let Some(text) = text {
            service[key] = text.into();
        }
    }
    service
}

/// Each method as `service/method`.
fn paths(offers: &[ServiceOffer]) -> Vec<String> {
    offers.iter().flat_map(|offer| offer.methods.iter().map(|method| format!("{}/{method}", offer.name))).collect()
}
