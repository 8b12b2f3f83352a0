//! Sends typed requests to a node and explains failures.
//!
//! A request whose answer was lost is retried only if it is idempotent ([`is_idempotent`]).

use std::time::{Duration, Instant};

use mutirao_os::PROGRAM;
use mutirao_wire as wire;
use mutirao_wire::cause::{Cause, CauseCodes};
use mutirao_wire::text::printable;
use mutirao_wire::time::Backoff;
use mutirao_wire::{
    Address, AddressError, Body, ErrorAnswer, ErrorCode, JobOptions, JobRef, JobView, MAX_HOPS, MAX_LINE_BYTES,
    Message, Submit, TargetError, cluster_request, job_listing, node_message, plain_answer, status_words,
};

use super::connection::{Connection, ConnectionError};
use super::failover::{JobLocation, PendingSubmission, SubmitRecovery};
use super::masters::OUTAGE_TIMEOUT;
use super::stalls::StallNotifier;

/// The backoff for retrying an unavailable master.
pub(crate) const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_millis(500));

/// Longest excerpt of an unexpected answer that is shown, in characters.
const MAX_EXCERPT_CHARS: usize = 200;

/// An answer, both as the received line and decoded.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeReply {
    /// The line as it was received.
    pub line: String,
    /// The decoded line.
    pub message: Message,
}

impl NodeReply {
    /// Machine-readable codes for the cause of an error, or for the reason given in a job's status.
    pub fn cause_codes(&self) -> CauseCodes {
        match &self.message.body {
            Body::JobAnswer(answer) => answer.codes.clone(),
            Body::Error(error) => error.cause.map(CauseCodes::from).unwrap_or_default(),
            _ => CauseCodes::default(),
        }
    }
}

/// The error for a failed request. [`AskError::retry`] says whether it is worth retrying.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AskError {
    /// No answer arrived.
    #[error(transparent)]
    Connection(ConnectionError),
    /// The node refused the request and gave a reason.
    #[error("{}", refusal(.0, .1))]
    Refused(Address, ErrorAnswer),
    /// The answer does not match the request.
    #[error("the program at {0} does not answer like a node: `{1}`")]
    Unexpected(Address, String),
    /// The request is longer than a node accepts.
    #[error(
        "the request is {0} bytes long; expected at most {MAX_LINE_BYTES}: pass a path or a URL to the job instead"
    )]
    TooLong(usize),
    /// A shared value is longer than 1 MiB.
    #[error("the value is longer than 1 MiB, so nothing was published; publish a path or a URL instead")]
    ValueTooLong,
    /// The `Member` is not running.
    #[error("this member is not running; call `join` or `start` first")]
    Stopped,
    /// The request was redirected too often.
    #[error("all these masters are busy: still redirected by {0} after {MAX_HOPS} redirects; try again later")]
    Redirected(Address),
    /// The job finished with a status other than OK.
    #[error("{}", job_line(.0, false))]
    Job(Box<JobView>),
    /// The master became unavailable before answering the submission with this key, so the job may or may not have been
    /// accepted.
    #[error("{0}; the job may have been accepted: ask for it with the key `{1}` when that master is back")]
    Unsure(Box<AskError>, String),
    /// A file of a job cannot be read, transferred or saved.
    #[error(transparent)]
    Files(std::io::Error),
    /// The address of the node is not `host:port`.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// The text is not `SERVICE.METHOD`.
    #[error(transparent)]
    Target(#[from] TargetError),
}

impl From<ConnectionError> for AskError {
    fn from(error: ConnectionError) -> AskError {
        match error {
            ConnectionError::Login(address, answer) => AskError::Refused(address, *answer),
            error => AskError::Connection(error),
        }
    }
}

impl AskError {
    /// Whether the same request may succeed later. If the connection was lost, it may have been carried out already.
    pub fn retry(&self) -> bool {
        match self {
            AskError::Connection(
                ConnectionError::Tls(..) | ConnectionError::Unencrypted(_) | ConnectionError::OtherProtocol(..),
            ) => false,
            AskError::Connection(_) | AskError::Redirected(_) | AskError::Unsure(..) => true,
            AskError::Refused(_, answer) => answer.retry,
            _ => false,
        }
    }

    /// Like `retry`, but also true for a `TimedOut` error code. Use it only for read-only requests, because a request
    /// that timed out may still have been executed.
    #[doc(hidden)]
    pub fn is_retryable_read(&self) -> bool {
        self.retry() || self.is_code(&ErrorCode::TimedOut)
    }

    /// Whether the connection was lost after the request was sent.
    #[doc(hidden)]
    pub fn is_lost(&self) -> bool {
        matches!(self, AskError::Connection(error) if error.is_lost())
    }

    /// Whether no connection was made, so that nothing was sent.
    #[doc(hidden)]
    pub fn is_unreachable(&self) -> bool {
        matches!(self, AskError::Connection(error) if error.is_unreachable())
    }

    /// Whether the request may have been sent, but no answer came.
    #[doc(hidden)]
    pub fn is_unanswered(&self) -> bool {
        self.is_lost() || matches!(self, AskError::Connection(ConnectionError::NoAnswer(..)))
    }

    /// Whether the master is down, unresponsive or shutting down. This implies nothing about the state of its jobs.
    #[doc(hidden)]
    pub fn is_unavailable(&self) -> bool {
        self.is_unreachable() || self.is_unanswered() || self.is_code(&ErrorCode::Stopping)
    }

    /// Whether the error is an authentication, authorisation or TLS failure, which needs different credentials.
    #[doc(hidden)]
    pub fn is_denied(&self) -> bool {
        matches!(self, AskError::Refused(_, answer) if is_denial(&answer.code))
            || matches!(self, AskError::Connection(ConnectionError::Tls(..) | ConnectionError::Unencrypted(_)))
    }

    /// Whether the node refused with this error code.
    #[doc(hidden)]
    pub fn is_code(&self, code: &ErrorCode) -> bool {
        matches!(self, AskError::Refused(_, answer) if answer.code == *code)
    }
}

/// Whether a refusal is about the credentials.
pub(crate) fn is_denial(code: &ErrorCode) -> bool {
    matches!(code, ErrorCode::Unauthorized | ErrorCode::Forbidden)
}

/// Translates advice in error messages from protocol terms to command-line terms.
const ADVICE: [(&str, &str); 14] = [
    ("WORKERS and NODES list them", "`mutirao member ls` lists them"),
    ("MEMBERS lists them", "`mutirao member ls` lists them"),
    ("WORKERS lists them", "`mutirao member ls` lists them"),
    ("NODES lists them", "`mutirao member ls` lists them"),
    ("NODES without fields lists all", "`mutirao member ls` lists all"),
    ("LOANS lists them", "`mutirao loan ls` lists them"),
    ("CALL without fields lists", "`mutirao call` lists"),
    ("the task FLEET changes", "`mutirao app run` changes"),
    ("ask for its RESULT", "see `mutirao job show`"),
    ("without a KEY, the same line", "without --key, the same command"),
    ("with FORCE true", "with --force"),
    ("CONFIRM must be the GROUP_ID", "--confirm must be the id of the group"),
    ("such as 1500 or \"1.5s\"", "such as 1.5s"),
    (" as TOKEN in HELLO, or as a bearer token over HTTP", ""),
];

/// Formats an error answer as a one-line message that names commands instead of protocol tasks.
pub fn refusal(address: &Address, answer: &ErrorAnswer) -> String {
    let detail = match answer.code {
        ErrorCode::UnknownTask => "it runs another program, which does not know this request",
        _ if answer.detail.is_empty() => answer.code.as_str(),
        _ => answer.detail.trim_end_matches('.'),
    };
    let detail = ADVICE
        .iter()
        .fold(detail.to_owned(), |detail, (protocol, command)| detail.replace(protocol, &PROGRAM.substitute(command)));
    let hint = match answer.code {
        ErrorCode::Unauthorized if answer.cause == Some(Cause::TlsOnly) => &format!(
            "; to use somebody's lab, ask them for an invitation (`{PROGRAM} invite`); with a token, add --tls-ca FILE"
        ),
        ErrorCode::Unauthorized if answer.cause == Some(Cause::NoSecret) => "",
        ErrorCode::Unauthorized => {
            "; give a valid token in --token-file or NODE_TOKEN, or in a lab, join with a new invitation"
        }
        ErrorCode::Forbidden => {
            &format!("; in a lab, type the command on its master, or create a token there with `{PROGRAM} admin token`")
        }
        ErrorCode::NotFound if matches!(answer.task.as_str(), "RESULT" | "CANCEL") => {
            &format!("; `{PROGRAM} job ls` lists the jobs and their ids")
        }
        // Do not suggest a retry: these errors persist until the user corrects a name or starts something, as the
        // detail explains.
        ErrorCode::NotFound | ErrorCode::NoService | ErrorCode::NoQuorum => "",
        _ if answer.retry && !detail.contains("try again") => "; trying again may help",
        _ => "",
    };
    printable(&format!("{address} refused: {detail} ({}){hint}", answer.code.as_str())).replace('\n', " ")
}

/// Formats a job's id, status and reason on one line.
pub fn job_line(job: &JobView, is_terminal: bool) -> String {
    let attempt = if job.attempt > 1 { format!(", attempt {}", job.attempt) } else { String::new() };
    let reason = job.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
    printable(&format!("{} {}{attempt}{reason}", job.job_id, status_words::label(job.status.as_str(), is_terminal)))
        .replace('\n', " ")
}

/// Whether a request has the same effect if a node gets it twice.
///
/// A SUBMIT without KEY would create two jobs. A CALL may have side effects. A late KICK could kick a job that has been
/// buried again since. A second PUBLISH could replace a later write.
pub(crate) fn is_idempotent(body: &Body) -> bool {
    match body {
        Body::Submit(submission) => submission.submit.key.is_some(),
        Body::AppChange(change) => change.is_dry_run(),
        // A second one would stop the job's next attempt.
        Body::Requeue(_) => false,
        Body::Call(_) | Body::Broadcast(_) | Body::Kick(_) | Body::Retry(_) | Body::Publish(_) | Body::Query { .. } => {
            false
        }
        Body::Result(_) | Body::Cancel(_) | Body::Bury(_) | Body::BatchChange(_) | Body::Read(_) | Body::Why(_) => true,
        Body::Jobs(_) | Body::Records(_) | Body::Batches(_) | Body::Batch(_) | Body::Timeline(_) => true,
        Body::History(_) | Body::AppLogs(_) | Body::InnerCall(_) | Body::Course(_) => true,
        cluster_request!() | node_message!() | job_listing!() | plain_answer!() => true,
    }
}

/// A channel for requests to one node. Tests replace it with a script.
pub trait RequestChannel {
    /// Address of the node.
    fn address(&self) -> &Address;
    /// Sends a message, and connects first if necessary.
    fn send(&mut self, message: &Message) -> Result<(), AskError>;
    /// Reads the next line. Without a deadline it waits indefinitely.
    fn receive(&mut self, deadline: Option<Instant>) -> Result<NodeReply, AskError>;
    /// The timeout for requests that the node answers immediately.
    fn timeout(&self) -> Duration;
    /// Whether the open connection has been used before, so that the node may have closed it in the meantime.
    fn is_reused(&self) -> bool;
    /// Whether any master has answered this client before. If so, a failure to connect means an outage rather than a
    /// wrong address.
    fn has_reached_master(&self) -> bool {
        false
    }
    /// Records that this reason for waiting has been shown to the user.
    fn mark_reported(&self, _reason: &str) {}
    /// Reads the next line while waiting for a job, and checks meanwhile that the node is still responsive.
    fn receive_monitored(
        &mut self,
        _job: &JobRef,
        deadline: Instant,
        _silence: &mut StallNotifier,
    ) -> Result<NodeReply, AskError> {
        self.receive(Some(deadline))
    }
    /// Searches all masters of the cluster for a job, and switches to the one that has it.
    fn find_job(&mut self, _job: &JobRef) -> JobLocation {
        JobLocation::Nowhere
    }
    /// A second connection to the same node, for another thread.
    fn second_connection(&self) -> Option<Connection> {
        None
    }
    /// Switches to another master, if the user has named several and one is reachable.
    fn fail_over(&mut self) -> bool {
        false
    }
}

impl RequestChannel for Connection {
    fn address(&self) -> &Address {
        Connection::address(self)
    }

    fn send(&mut self, message: &Message) -> Result<(), AskError> {
        Ok(self.send_bytes(&encode_line(message)?)?)
    }

    fn receive(&mut self, deadline: Option<Instant>) -> Result<NodeReply, AskError> {
        let line = self.answer(deadline)?;
        decode(self.address(), line)
    }

    fn timeout(&self) -> Duration {
        self.timeout
    }

    fn is_reused(&self) -> bool {
        self.has_answered()
    }

    fn has_reached_master(&self) -> bool {
        self.masters().has_discovered()
    }

    fn mark_reported(&self, reason: &str) {
        self.masters().mark_reported(reason);
    }

    fn receive_monitored(
        &mut self,
        job: &JobRef,
        deadline: Instant,
        stalls: &mut StallNotifier,
    ) -> Result<NodeReply, AskError> {
        Connection::receive_monitored(self, job, deadline, stalls)
    }

    fn find_job(&mut self, job: &JobRef) -> JobLocation {
        Connection::find_job(self, job)
    }

    fn second_connection(&self) -> Option<Connection> {
        Some(self.short_timeout_to(self.address()))
    }

    fn fail_over(&mut self) -> bool {
        self.masters().has_multiple_named() && self.connect_to_next()
    }
}

/// Decodes a line from the node at `address`.
pub fn decode(address: &Address, line: String) -> Result<NodeReply, AskError> {
    let message = wire::decode(line.as_bytes()).map_err(|_| unexpected(address, &line))?;
    Ok(NodeReply { line, message })
}

/// Encodes a message as a line.
pub fn encode_line(message: &Message) -> Result<Vec<u8>, AskError> {
    let mut line = Vec::with_capacity(256);
    wire::encode(message, &mut line);
    let length = line.len().saturating_sub(1);
    if length > MAX_LINE_BYTES { Err(AskError::TooLong(length)) } else { Ok(line) }
}

/// Sends a request and waits for the answer, for the channel's timeout plus `extra_time`. An error answer becomes an
/// error.
pub fn ask(channel: &mut dyn RequestChannel, body: Body, extra_time: Duration) -> Result<NodeReply, AskError> {
    let repeat = is_idempotent(&body) && channel.is_reused();
    let message = Message::plain(body);
    let reply = match ask_once(channel, &message, extra_time) {
        Err(error) if repeat && error.is_lost() => ask_once(channel, &message, extra_time),
        outcome => outcome,
    }?;
    check_reply(channel.address(), reply)
}

fn ask_once(channel: &mut dyn RequestChannel, message: &Message, extra_time: Duration) -> Result<NodeReply, AskError> {
    channel.send(message)?;
    let deadline = Instant::now() + channel.timeout() + extra_time;
    loop {
        let reply = channel.receive(Some(deadline))?;
        // This request has no ID, so skip answers that have one. They are late answers to extra requests that the
        // `waiting` module sent on this connection.
        if reply.message.id.is_none() {
            return Ok(reply);
        }
    }
}

/// Submits a job, retrying for a minute if the master becomes unavailable before it answers. That needs a key, which
/// prevents duplicates; a job without one is sent only once.
pub fn submit(
    channel: &mut dyn RequestChannel,
    submit: &Submit,
    options: &JobOptions,
    pause: &mut dyn FnMut(Duration),
) -> Result<NodeReply, AskError> {
    let mut submission = PendingSubmission::new(submit.key.clone(), Some(options));
    let mut backoff = RETRY_BACKOFF;
    let mut waited = Duration::ZERO;
    // Use a longer timeout for a job with files. Replicating them to a second master can take minutes, and meanwhile
    // the submission is answered with STORE_SLOW every ten seconds.
    let may_be_slow = submit.key.is_some() && options.files.is_some();
    let wait = if may_be_slow { Duration::from_secs(10) } else { Duration::ZERO };
    loop {
        let began = Instant::now();
        let request = Message::plain(Body::submit(submit.clone(), options.clone()));
        let answer = ask_once(channel, &request, wait);
        let cause = answer.as_ref().map_or(Cause::Other, |reply| reply.cause_codes().cause());
        let error = match answer.and_then(|reply| check_reply(channel.address(), reply)) {
            Err(_) if may_be_slow && cause == Cause::BeingCopied => {
                pause(Duration::from_millis(100));
                continue;
            }
            Err(error) => error,
            answered => return answered,
        };
        match submission.on_error(channel, &error, cause) {
            SubmitRecovery::Fail => return Err(error),
            _ if waited >= OUTAGE_TIMEOUT => return Err(submission.give_up(error)),
            // Resending is safe: a master that already has the job recognises its key and creates no duplicate.
            SubmitRecovery::Accepted(_) | SubmitRecovery::Resend => {}
        }
        let time = backoff.fail();
        waited += began.elapsed() + time;
        pause(time);
    }
}

/// Turns an error answer into an error.
pub(crate) fn check_reply(address: &Address, reply: NodeReply) -> Result<NodeReply, AskError> {
    match reply.message.body {
        Body::Error(answer) => Err(AskError::Refused(address.clone(), *answer)),
        _ => Ok(reply),
    }
}

/// The error for an answer that does not match the request.
pub fn unexpected(address: &Address, line: &str) -> AskError {
    AskError::Unexpected(address.clone(), excerpt(line))
}

/// The start of an answer, for an error message.
pub fn excerpt(line: &str) -> String {
    printable(&line.chars().take(MAX_EXCERPT_CHARS).collect::<String>())
}

/// Follows redirects, at most [`MAX_HOPS`]. `ask` is called with each node, beginning with `first`, and the number of
/// hops so far. If the target of a redirect cannot be reached, the node that sent the redirect is asked again with the
/// maximum number of hops, so that it must serve the request itself.
///
/// Returns the answer, and the channel to the node that gave it unless that is `first`.
pub fn follow_redirects(
    first: &mut dyn RequestChannel,
    open: &mut dyn FnMut(&Address) -> Box<dyn RequestChannel>,
    ask: &mut dyn FnMut(&mut dyn RequestChannel, u32) -> Result<NodeReply, AskError>,
) -> Result<(Option<Box<dyn RequestChannel>>, NodeReply), AskError> {
    let mut hops = 0;
    let mut sender: Option<Address> = None;
    let mut other: Option<Box<dyn RequestChannel>> = None;
    loop {
        let channel: &mut dyn RequestChannel = match &mut other {
            Some(other) => other.as_mut(),
            None => &mut *first,
        };
        let reply = match ask(channel, hops) {
            Err(error) if error.is_unreachable() => {
                let Some(back) = sender.take() else { return Err(error) };
                log::debug!("{error}; asking {back} again without redirects");
                hops = MAX_HOPS;
                other = Some(open(&back));
                continue;
            }
            outcome => outcome?,
        };
        let Body::Redirect(redirect) = &reply.message.body else { return Ok((other, reply)) };
        if hops >= MAX_HOPS {
            return Err(AskError::Redirected(channel.address().clone()));
        }
        // Hops are also counted here, in case a node does not count them.
        hops = redirect.hops.clamp(hops + 1, MAX_HOPS);
        sender = Some(channel.address().clone());
        other = Some(open(&redirect.target));
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::{Call, JobId, JobRef, JobsQuery, Json, ServiceName};

    use super::*;
    use crate::scripted::{ScriptStep, ScriptedNode, redirect, submit};

    fn call(hops: u32) -> Body {
        let service = ServiceName::new("a").unwrap();
        let method = ServiceName::run();
        let timeout = Duration::from_secs(1);
        Body::Call(Box::new(Call { service, method, params: Json::null(), timeout, hops, ignored: None }))
    }

    fn jobs() -> Body {
        Body::Jobs(Box::default())
    }

    #[test]
    fn only_idempotent_requests_are_resent() {
        let id = || JobRef::Id(JobId::new("a-1-1").unwrap());
        assert!(!is_idempotent(&Body::from(submit(None))));
        assert!(is_idempotent(&Body::from(submit(Some("k")))));
        assert!(!is_idempotent(&call(0)) && !is_idempotent(&Body::Kick(id())));
        assert!(is_idempotent(&Body::cancel(id())) && is_idempotent(&Body::Jobs(Box::<JobsQuery>::default())));
    }

    #[test]
    fn a_stale_connection_is_reopened_for_a_query_but_not_for_a_call() {
        let steps = || [ScriptStep::Answer(Body::NoTask), ScriptStep::Close, ScriptStep::Answer(Body::NoTask)];
        let mut script = ScriptedNode::new("a:1", steps());
        ask(&mut script, jobs(), Duration::ZERO).unwrap();
        ask(&mut script, jobs(), Duration::ZERO).unwrap();
        assert_eq!(script.requests().len(), 3);

        for body in [call(0), Body::from(submit(None))] {
            let mut script = ScriptedNode::new("a:1", steps());
            ask(&mut script, jobs(), Duration::ZERO).unwrap();
            assert!(ask(&mut script, body, Duration::ZERO).unwrap_err().is_lost());
            assert_eq!(script.requests().len(), 2, "it was not sent again");
        }
    }

    #[test]
    fn losing_a_new_connection_is_an_error() {
        let mut script = ScriptedNode::new("a:1", [ScriptStep::Close, ScriptStep::Answer(Body::NoTask)]);
        assert!(ask(&mut script, jobs(), Duration::ZERO).unwrap_err().is_lost());
    }

    #[test]
    fn a_refusal_is_one_sentence_that_says_whether_to_try_again() {
        let address: Address = "a:1".parse().unwrap();
        let text = |answer| AskError::Refused(address.clone(), answer).to_string();
        assert_eq!(
            text(ErrorAnswer::new("SUBMIT", ErrorCode::QueueFull, "the queue holds 10 jobs.")),
            "a:1 refused: the queue holds 10 jobs (QUEUE_FULL); trying again may help"
        );
        assert_eq!(text(ErrorAnswer::new("", ErrorCode::parse("E\u{1b}7"), "")), "a:1 refused: E\\u001b7 (E\\u001b7)");
        assert_eq!(
            text(ErrorAnswer::new("MEMBERS", ErrorCode::NotFound, "no member is `x`; MEMBERS lists them")),
            "a:1 refused: no member is `x`; `node member ls` lists them (NOT_FOUND)"
        );
        let mut script = ScriptedNode::new(
            "a:1",
            [ScriptStep::Answer(Body::Error(Box::new(ErrorAnswer::new("JOBS", ErrorCode::Busy, "x"))))],
        );
        assert!(ask(&mut script, jobs(), Duration::ZERO).unwrap_err().is_code(&ErrorCode::Busy));
    }

    fn followed(steps: impl IntoIterator<Item = ScriptStep>) -> (Result<String, AskError>, Vec<(String, u32)>) {
        let script = ScriptedNode::new("a:1", steps);
        let mut first = script.at(&"a:1".parse().unwrap());
        let outcome =
            follow_redirects(&mut first, &mut |address| Box::new(script.at(address)), &mut |channel, hops| {
                ask(channel, call(hops), Duration::ZERO)
            });
        let received = script.received.borrow();
        let hops = received.iter().map(|(address, body)| match body {
            Body::Call(call) => (address.clone(), call.hops),
            other => panic!("{other:?}"),
        });
        let served = |(other, _): (Option<Box<dyn RequestChannel>>, _)| {
            other.map_or_else(|| "a:1".to_owned(), |other| other.address().to_string())
        };
        (outcome.map(served), hops.collect())
    }

    #[test]
    fn redirects_are_followed_and_counted_at_most_three_times() {
        let at = |address: &str, hops| (address.to_owned(), hops);
        let (served, asked) = followed([redirect("b:1", 1), redirect("c:1", 2), ScriptStep::Answer(Body::NoTask)]);
        assert_eq!((served.unwrap().as_str(), asked), ("c:1", vec![at("a:1", 0), at("b:1", 1), at("c:1", 2)]));
        // This node redirects to itself, and never increases the hop count.
        let circle = || (0..9).map(|_| redirect("a:1", 0));
        let (served, asked) = followed(circle());
        assert!(matches!(served, Err(AskError::Redirected(_))), "{served:?}");
        assert_eq!(asked.iter().map(|(_, hops)| *hops).collect::<Vec<_>>(), [0, 1, 2, 3]);
    }

    #[test]
    fn a_redirect_to_an_unreachable_node_falls_back_to_its_sender() {
        let (served, asked) = followed([redirect("b:1", 1), ScriptStep::Refuse, ScriptStep::Answer(Body::NoTask)]);
        assert_eq!(served.unwrap(), "a:1");
        assert_eq!(asked, [("a:1".to_owned(), 0), ("a:1".to_owned(), MAX_HOPS)]);
        let (served, _) = followed([ScriptStep::Refuse]);
        assert!(served.unwrap_err().is_unreachable(), "the first node is not passed over");
    }
}
