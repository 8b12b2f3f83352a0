//! Converts the core's answers to HTTP responses. Service results are passed through byte for byte.

use mutirao_wire::{Body, BroadcastAnswer, ErrorCode, JobTask, Json, Message, encode};
use serde_json::json;

use super::context::RequestTarget;
use super::response::JSON;
use super::{HttpCaller, NodeView, Response};

/// The format in which a route sends the core's answer.
#[derive(Default)]
pub(super) enum AnswerFormat {
    /// The same JSON as in the line protocol.
    #[default]
    Line,
    /// The same JSON as in the line protocol, with a link to the next page.
    Page,
    /// An RPC-style object with `result`, `error` and this `id`.
    Rpc(Json),
    /// An object with `success`, and either `result` or `error`.
    LocalCall,
    /// A list with one result per node.
    Broadcast,
    /// An object with only `status`.
    Done,
    /// The bytes of a shared value.
    Value,
}

impl AnswerFormat {
    pub(super) fn response(
        &self,
        message: &Message,
        target: &RequestTarget,
        caller: &HttpCaller,
        view: NodeView<'_>,
    ) -> Response {
        let text = |parts: &[&str]| Response::new(JSON, parts.concat().into_bytes());
        let line = || {
            let mut line = Vec::new();
            encode(message, &mut line);
            Response::new(JSON, line)
        };
        match (self, &message.body) {
            (AnswerFormat::Rpc(id), Body::CallAnswer(answer)) => {
                text(&[r#"{"result":"#, answer.result.as_str(), r#","error":null,"id":"#, id.as_str(), "}\n"])
            }
            (AnswerFormat::Rpc(id), Body::Error(error)) if error.code == ErrorCode::Failed => {
                let detail = Json::string(&error.detail);
                text(&[r#"{"result":null,"error":"#, detail.as_str(), r#","id":"#, id.as_str(), "}\n"])
            }
            (AnswerFormat::LocalCall, Body::CallAnswer(answer)) => {
                text(&[r#"{"result":"#, answer.result.as_str(), ",\"success\":true}\n"])
            }
            (AnswerFormat::LocalCall, Body::Error(error)) if error.code == ErrorCode::Failed => {
                Response::json(&json!({ "error": error.detail, "success": false }))
            }
            (_, Body::Error(error)) => (**error).clone().into(),
            (AnswerFormat::Broadcast, Body::BroadcastAnswer(answer)) => {
                text(&[&broadcast(answer, view.wall.as_secs()), "\n"])
            }
            (AnswerFormat::Done, _) => done(),
            (AnswerFormat::Value, Body::ReadAnswer(entry)) => super::values::response(entry),
            (_, Body::EventsAnswer { .. } | Body::WatchAnswer) => Response::event_stream(),
            (_, Body::Redirect(redirect)) if redirect.task != "REDIRECT" => {
                let target = target.with_parameter("hops", &redirect.hops.to_string());
                line().status(307).with_header("Location", &(caller.url_of(&redirect.target) + &target))
            }
            (_, Body::JobAnswer(answer)) if answer.task == JobTask::Submit => {
                let status = if answer.job.status.is_ended() { 200 } else { 202 };
                line()
                    .status(status)
                    .with_header("Location", &format!("/jobs/{}{}", answer.job.job_id, target.query_with_only("at")))
            }
            (AnswerFormat::Page, _) => {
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

/// Encodes a message as a server-sent event.
pub(super) fn event(seq: Option<u64>, message: &Message) -> Vec<u8> {
    let mut text = seq.map_or_else(|| "data: ".to_owned(), |seq| format!("id: {seq}\ndata: ")).into_bytes();
    encode(message, &mut text);
    text.push(b'\n');
    text
}

/// The query parameter and value that select the next page, if there is one.
fn next_page(body: &Body) -> Option<(&'static str, String)> {
    let (list, key, parameter) = match body {
        Body::NodesAnswer(_) => ("NODES", "KEY", "after"),
        Body::KeysAnswer(_) => ("KEYS", "KEY", "after"),
        Body::JobsAnswer(_) | Body::RecordsAnswer(_) | Body::BatchAnswer(_) => ("JOBS", "JOB_ID", "after"),
        Body::BatchesAnswer(_) => ("BATCHES", "NAME", "after"),
        Body::QueuesAnswer(_) => ("QUEUES", "NAME", "after"),
        Body::AppsAnswer(_) => ("SERVICES", "NAME", "after"),
        Body::WorkersAnswer(_) => ("WORKERS", "WORKER_UUID", "after"),
        Body::LeasesAnswer(_) => ("LEASES", "NAME", "after"),
        Body::LoansAnswer(_) => ("LOANS", "LOAN_ID", "after"),
        Body::TotalsAnswer(_) => ("TOTALS", "PEER", "after"),
        Body::WhyAnswer(_) => ("DECISIONS", "SEQ", "before"),
        Body::AccountingAnswer(answer) if answer.next.is_some() => ("", "NEXT", "after"),
        Body::HistoryAnswer(answer) if answer.next.is_some() => ("", "NEXT", "before"),
        _ => return None,
    };
    // Encode the page to find its last entry, because encoding truncates a page that is too long.
    let mut line = Vec::new();
    encode(&Message::plain(body.clone()), &mut line);
    // Skip parsing if the end of the line shows that no page follows.
    (list.is_empty() || line.ends_with(b"\"MORE\":true}\n")).then_some(())?;
    let page: serde_json::Value = serde_json::from_slice(&line).ok()?;
    (page["MORE"] != false).then_some(())?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_of_records_batches_queues_and_apps_link_to_their_next_page() {
        let job = r#"{"JOB_ID":"last","STATUS":"OK","PRIORITY":4}"#;
        for (task, list, entry) in [
            ("RECORDS", "JOBS", job),
            ("BATCH", "JOBS", job),
            ("BATCHES", "BATCHES", r#"{"NAME":"last","AGE_MS":1,"WORK_MS":1}"#),
            ("QUEUES", "QUEUES", r#"{"NAME":"last"}"#),
            ("FLEET", "SERVICES", r#"{"NAME":"last","COPIES":0,"REVISION":1,"SETTLED":true,"INSTANCES":[]}"#),
        ] {
            for more in [true, false] {
                let line = format!(r#"{{"TASK":"{task}","RESPONSE":"OK","{list}":[{entry}],"MORE":{more}}}"#);
                let answer = mutirao_wire::decode(line.as_bytes()).unwrap().body;
                assert_eq!(next_page(&answer), more.then(|| ("after", "last".to_owned())), "{task}");
            }
        }
    }
}
