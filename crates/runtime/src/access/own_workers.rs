//! Restricts the worker token of a machine that joined with a plain invitation. It speaks only for that machine's own
//! workers, and calls no services. [`permits`] lists everything that it may send; anything else is refused.

use mutirao_auth::forbidden;
use mutirao_conventions::own_workers::belongs_to;
use mutirao_wire::{Body, ErrorAnswer, Permission, ServerId};

/// Checks a message from a worker of the sandboxed `user`.
pub(super) fn permits(user: &str, body: &Body) -> Result<(), ErrorAnswer> {
    let is_own = |worker: &ServerId| belongs_to(worker.as_str(), user);
    let is_allowed = match body {
        _ if body.permission() == Permission::Public => true,
        Body::WorkerAlive(alive) => alive.native.is_some() && is_own(&alive.worker),
        Body::WorkerStatus(status) => status.worker.as_ref().is_none_or(is_own),
        Body::Pong { worker } => worker.as_ref().is_none_or(is_own),
        Body::Leave { server_id } => is_own(server_id),
        Body::Heartbeat(heartbeat) => heartbeat.presence.as_ref().is_some_and(|it| is_own(&it.server_id)),
        Body::HeartbeatAnswer(answer) => answer.presence.as_ref().is_some_and(|it| is_own(&it.server_id)),
        // The core attributes these messages to the worker that has registered on their connection.
        Body::JobOutput(_) | Body::Progress(_) | Body::AppSync(_) | Body::Withdrawal(_) => true,
        Body::StatusAck(_) | Body::Error(_) => true,
        Body::InnerCall(_) => {
            return Err(forbidden(
                "a service on this worker may call those of other machines only after `mutirao invite --trust`",
            ));
        }
        _ => false,
    };
    if is_allowed {
        return Ok(());
    }
    Err(forbidden(format!("this token is only for mutirao workers whose id ends with @{user}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_speaks_only_for_its_own_workers() {
        let allows = |line: &str| permits("pc", &mutirao_wire::decode(line.as_bytes()).unwrap().body).is_ok();
        for line in [
            r#"{"WORKER":"ALIVE","WORKER_UUID":"ID","SLOTS":1,"SERVICES":[]}"#,
            r#"{"STATUS":"OK","WORKER_UUID":"ID","JOB_ID":"j","ATTEMPT":1}"#,
            r#"{"TASK":"LEAVE","SERVER_ID":"ID"}"#,
        ] {
            let ids = ["a@pc", "a", "a@other"];
            assert_eq!(ids.map(|id| allows(&line.replace("\"ID\"", &format!("\"{id}\"")))), [true, false, false]);
        }
        assert!(!allows(r#"{"WORKER":"ALIVE","WORKER_UUID":"a@pc"}"#));
    }
}
