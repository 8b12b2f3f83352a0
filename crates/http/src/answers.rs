//! Turns answers of the core into responses. Results of services pass through byte for byte.

use mutirao_wire::cause::Extra;
use mutirao_wire::{Body, BroadcastAnswer, ErrorCode, JobTask, Json, Message, encode};
use serde_json::json;

use super::context::Target;
use super::response::JSON;
use super::{Caller, Response, View};

/// The form in which a route sends the answer of the core.
#[derive(Default)]
pub(super) enum Form {
    /// As on a line.
    #[default]
    Line,
    /// As on a line, with a link to the next page.
    Page,
    /// `result`, `error`, and this `id`.
    Rpc(Json),
    /// `result` or `error`, and `success`.
    LocalCall,
    /// An entry for each node.
    Broadcast,
    /// Only `status`.
    Done,
    /// The bytes of a shared value.
    Value,
}

impl Form {
    pub(super) fn response(&self, message: &Message, target: &Target, caller: &Caller, view: View<'_>) -> Response {
        let text = |parts: &[&str]| Response::new(JSON, parts.concat().into_bytes());
        let line = || {
            let mut line = Vec::new();
            encode(message, &mut line);
            Response::new(JSON, line)
        };
        match (self, message.body.bare()) {
            (Form::Rpc(id), Body::CallAnswer(answer)) => {
                text(&[r#"{"result":"#, answer.result.as_str(), r#","error":null,"id":"#, id.as_str(), "}\n"])
            }
            (Form::Rpc(id), Body::Error(error)) if error.code == ErrorCode::Failed => {
                let detail = Json::string(&error.detail);
                text(&[r#"{"result":null,"error":"#, detail.as_str(), r#","id":"#, id.as_str(), "}\n"])
            }
            (Form::LocalCall, Body::CallAnswer(answer)) => {
                text(&[r#"{"result":"#, answer.result.as_str(), ",\"success\":true}\n"])
            }
            (Form::LocalCall, Body::Error(error)) if error.code == ErrorCode::Failed => {
                Response::json(&json!({ "error": error.detail, "success": false }))
            }
            (_, Body::Error(error)) => match message.body.clone().take_extra() {
                Some(Extra::Facts(facts)) => Response::from((**error).clone()).because(facts.cause()),
                _ => (**error).clone().into(),
            },
            (Form::Broadcast, Body::BroadcastAnswer(answer)) => text(&[&broadcast(answer, view.wall.as_secs()), "\n"]),
            (Form::Done, _) => done(),
            (Form::Value, Body::ReadAnswer(entry)) => super::values::response(entry),
            (_, Body::EventsAnswer { .. } | Body::WatchAnswer) => Response::event_stream(),
            (_, Body::Redirect(redirect)) if redirect.task != "REDIRECT" => {
                let target = target.with("hops", &redirect.hops.to_string());
                line().status(307).with("Location", &(caller.url_of(&redirect.target) + &target))
            }
            (_, Body::JobAnswer(answer)) if answer.task == JobTask::Submit => {
                let status = if answer.job.status.is_ended() { 200 } else { 202 };
                line().status(status).with("Location", &format!("/jobs/{}{}", answer.job.job_id, target.only("at")))
            }
            (Form::Page, _) => {
                next_page(&message.body).map_or_else(line, |(key, at)| target.link_next(line(), key, &at))
            }
            _ => line(),
        }
    }
}

/// The response to a change that has no result.
pub(super) fn done() -> Response {
    Response::json(&json!({ "status": "ok" }))
}

/// One server-sent event.
pub(super) fn event(seq: Option<u64>, message: &Message) -> Vec<u8> {
    let mut text = seq.map_or_else(|| "data: ".to_owned(), |seq| format!("id: {seq}\ndata: ")).into_bytes();
    encode(message, &mut text);
    text.push(b'\n');
    text
}

/// The parameter and its value that select the page after this one.
fn next_page(body: &Body) -> Option<(&'static str, String)> {
    let (list, key, parameter) = match body.bare() {
        Body::NodesAnswer(_) => ("NODES", "KEY", "after"),
        Body::KeysAnswer(_) => ("KEYS", "KEY", "after"),
        Body::JobsAnswer(_) => ("JOBS", "JOB_ID", "after"),
        Body::WorkersAnswer(_) => ("WORKERS", "WORKER_UUID", "after"),
        Body::LeasesAnswer(_) => ("LEASES", "NAME", "after"),
        Body::LoansAnswer(_) => ("LOANS", "LOAN_ID", "after"),
        Body::TotalsAnswer(_) => ("TOTALS", "PEER", "after"),
        Body::WhyAnswer(_) => ("DECISIONS", "SEQ", "before"),
        Body::HistoryAnswer(answer) if answer.next.is_some() => ("", "NEXT", "before"),
        _ => return None,
    };
    // Only the written line shows where the page ends, because writing cuts a page that is too long.
    let mut line = Vec::new();
    encode(&Message::plain(body.clone()), &mut line);
    (list.is_empty() || line.ends_with(b"\"MORE\":true}\n")).then_some(())?;
    let page: serde_json::Value = serde_json::from_slice(&line).ok()?;
    let last = if list.is_empty() { &page[key] } else { &page[list].as_array()?.last()?[key] };
    Some((parameter, last.as_str().map_or_else(|| last.to_string(), str::to_owned)))
}

fn broadcast(answer: &BroadcastAnswer, now: u64) -> String {
    let entries = answer.results.iter().map(|entry| {
        let node = Json::string(entry.server_id.as_str());
        let result = entry.result.as_ref().map_or("null", Json::as_str);
        match &entry.error {
            Some(error) => format!(r#"{{"node_id":{node},"error":{},"success":false}}"#, Json::string(error)),
            None => format!(r#"{{"node_id":{node},"result":{{"result":{result},"error":null}},"success":true}}"#),
        }
    });
    let entries = entries.collect::<Vec<_>>().join(",");
    let good = answer.results.iter().filter(|entry| entry.error.is_none()).count();
    let all = answer.results.len() + answer.omitted as usize;
    let counts = format!(r#""success_count":{good},"total_count":{all}"#);
    format!(r#"{{"broadcast_id":"broadcast_{now}","results":[{entries}],{counts},"target_domain":null}}"#)
}
