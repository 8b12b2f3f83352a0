//! Builds the request and answer schemas of the tasks offered over HTTP. Tasks that need a persistent connection are
//! not offered.
//!
//! A *form* is one of the combinations of fields that a request or an answer may have.

use std::sync::LazyLock;

use super::Schema::{Any, Flat, Word};
use super::{FieldSchema, ObjectForm, Schema, field};
use crate::declaration::declare::{Declared, FieldValue};
use crate::declaration::tasks::TaskDeclaration;
use crate::message::TASKS;
use crate::{Body, JobAnswer, JobTask, Permission, Redirect, ServerId, decode};

/// Requests that need no permission, but only make sense on a connection between nodes.
const HANDSHAKE: [(&str, &str); 2] = [("AUTH", "CHALLENGE"), ("AUTH", "PROVE")];

/// Answers that are only sent to other nodes.
const NODE_ONLY_ANSWERS: [&str; 6] = ["AppOrders", "ElectVote", "AgreeAnswer", "Admission", "LoanDone", "AuthProof"];

const USAGE: &[FieldSchema] =
    &[field("USAGE", Schema::TEXT, "How the task is used."), field("EXAMPLE", Schema::TEXT, "A line to type.")];

/// The schema of a task that is available over HTTP.
#[derive(Debug)]
pub struct TaskSchema {
    pub name: &'static str,
    /// Each combination of fields that a request may have, leaving out `TASK`, with the permission that it needs.
    pub requests: Vec<(ObjectForm, Permission)>,
    /// Each combination of fields that an answer may have, titled with the name of its answer type. Errors and
    /// redirects to a less busy node are left out.
    pub answers: Vec<ObjectForm>,
}

/// The names of all tasks, including those without an HTTP route.
pub fn task_names() -> impl Iterator<Item = &'static str> {
    TASKS.iter().map(|task| task.name)
}

/// All tasks that have an HTTP route.
pub fn http_tasks() -> &'static [TaskSchema] {
    static ALL: LazyLock<Vec<TaskSchema>> = LazyLock::new(|| {
        let all =
            TASKS.iter().map(|task| TaskSchema { name: task.name, requests: requests(task), answers: answers(task) });
        all.filter(|task| !task.requests.is_empty()).collect()
    });
    &ALL
}

fn find(name: &str) -> Option<&'static TaskSchema> {
    http_tasks().iter().find(|task| task.name.eq_ignore_ascii_case(name))
}

/// Looks up a task with an HTTP route case-insensitively, and returns its canonical name.
pub fn http_task(name: &str) -> Option<&'static str> {
    find(name).map(|task| task.name)
}

/// Whether a query parameter's value is a literal string rather than JSON. `task` and `key` are case-insensitive. True
/// for unknown keys.
pub fn is_text_field(task: &str, key: &str) -> bool {
    let mut fields = find(task).into_iter().flat_map(|task| &task.requests).flat_map(|(form, _)| &form.fields);
    fields.find(|field| field.key.eq_ignore_ascii_case(key)).is_none_or(|field| field.schema.example().is_string())
}

fn requests(task: &TaskDeclaration) -> Vec<(ObjectForm, Permission)> {
    // These requests are not in the `tasks!` table, because `decode::request` reads them by hand.
    let undeclared = match task.name {
        "HEARTBEAT" => Some((field("", Flat(&[]), ""), Permission::Public)),
        "QUERY" => Some((field("USER", Any, "The parameters of the job."), Permission::Submit)),
        name => JobTask::parse(name).map(|_| (field("", Flat(&[]), ""), Permission::Read)),
    };
    let mut requests = Vec::new();
    for (request, declared) in task.requests.iter().copied().chain(undeclared) {
        for form in ObjectForm::all(&[request]) {
            // With certain fields, a request needs a higher permission than the task table states. `Body::permission`
            // knows these cases, but needs a message, so decode an example.
            let permission = decode_example(task.name, &form).map_or(declared, |body| body.permission());
            if !matches!(permission, Permission::Work | Permission::Node)
                && !HANDSHAKE.contains(&(task.name, form.title))
            {
                requests.push((form, permission));
            }
        }
    }
    requests
}

/// Decodes the example request of `form`.
fn decode_example(task: &str, form: &ObjectForm) -> Option<Body> {
    let mut line = form.example();
    line["TASK"] = task.into();
    decode(line.to_string().as_bytes()).ok().map(|message| message.body)
}

fn answers(task: &TaskDeclaration) -> Vec<ObjectForm> {
    let mut answers = Vec::new();
    let mut add = |title, response, content| {
        let fields =
            [content, field("TASK", Schema::TEXT, "The name of the task."), field("RESPONSE", Word(response), "")];
        answers.extend(ObjectForm::all(&fields).into_iter().map(|form| ObjectForm { title, ..form }));
    };
    let flat = |fields| field("", Flat(fields), "");
    for answer in task.answers.iter().filter(|answer| !NODE_ONLY_ANSWERS.contains(&answer.key)) {
        add(answer.key, "OK", *answer);
    }
    match task.name {
        "HEARTBEAT" => add("HeartbeatAnswer", "ALIVE", field("SERVER_ID", ServerId::SCHEMA, "Who answers.")),
        "QUERY" => add("JobAnswer", "OK", flat(JobAnswer::FIELDS)),
        name if JobTask::parse(name).is_some() => {
            add("JobAnswer", "OK", flat(JobAnswer::FIELDS));
            add("UsageAnswer", "OK", flat(USAGE));
        }
        _ => {}
    }
    if task.name == "REDIRECT" {
        add("Redirect", "REDIRECT", flat(Redirect::FIELDS));
    }
    answers
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn tasks_and_fields_are_found_in_any_letter_case() {
        assert_eq!(
            ["submit", "Heartbeat", "leave", ""].map(http_task),
            [Some("SUBMIT"), Some("HEARTBEAT"), None, None]
        );
        assert!(["key", "JOB_ID", "id", "unknown"].iter().all(|key| is_text_field("RESULT", key)));
        assert!(!["wait_ms", "WAIT", "params", "base64"].iter().any(|key| is_text_field("submit", key)));
        assert!(is_text_field("JOBS", "status") && !is_text_field("LEASE", "local") && !is_text_field("WHY", "before"));
    }

    #[test]
    fn every_field_is_described_and_every_example_is_a_valid_request() {
        for task in http_tasks() {
            assert!(!format!("{task:?}").contains("schema: Unknown"), "a codec of {} needs a schema", task.name);
            assert!(!task.answers.is_empty(), "{}", task.name);
            for (form, _) in &task.requests {
                assert!(decode_example(task.name, form).is_some(), "{} {}", task.name, form.example());
            }
        }
    }

    #[test]
    fn each_form_has_its_own_permission_and_those_of_nodes_are_left_out() {
        let forms = |task| {
            let forms = find(task).unwrap().requests.iter();
            forms.map(|(form, needs)| format!("{}:{}", form.title, needs.as_str())).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(forms("AUTH"), "REVOKE:admin :read");
        assert_eq!(forms("LEASE"), "ACQUIRE:submit RENEW:submit RELEASE:submit TICK:submit :read");
        assert_eq!(forms("SETTINGS"), "Show:read Change:admin");
        assert_eq!(forms("ELECT"), ":read");
    }

    #[test]
    fn ranges_defaults_and_descriptions_come_from_the_declaration() {
        let schema = find("CALL").unwrap().requests[0].0.json();
        let description = "How long the requester waits for the result. Default 30 s, at most 1 h.";
        let expected = json!({"type": "integer", "minimum": 1, "maximum": 3_600_000, "default": 30_000, "description": description});
        assert_eq!((&schema["properties"]["TIMEOUT_MS"], &schema["required"]), (&expected, &json!(["SERVICE"])));
    }
}
