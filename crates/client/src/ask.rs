//! Sends typed requests to a node and explains failures.
//!
//! A request whose answer was lost is repeated only if that is harmless ([`may_repeat`]).

use std::time::{Duration, Instant};

use mutirao_os::PROGRAM;
use mutirao_wire as wire;
use mutirao_wire::cause::{Cause, Facts};
use mutirao_wire::sentences::shown;
use mutirao_wire::text::printable;
use mutirao_wire::time::Backoff;
use mutirao_wire::{
    Address, AddressError, Body, ErrorAnswer, ErrorCode, JobOptions, JobRef, JobView, MAX_HOPS, MAX_LINE_BYTES,
    Message, Submit, TargetError,
};

use super::connection::{Connection, ConnectionError};
use super::failover::{Next, Search, Submission};
use super::masters::AWAY;
use super::silence::Silence;

/// First and longest pause before a master that was away is tried again.
pub(crate) const PAUSES: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_millis(500));

/// Longest excerpt of an unexpected answer that is shown, in characters.
const EXCERPT: usize = 200;

/// An answer, both as the received line and decoded.
#[derive(Clone, Debug, PartialEq)]
pub struct Reply {
    /// The line.
    pub line: String,
    /// What it says.
    pub message: Message,
}

impl Reply {
    /// The codes for the reason of a job or for an error, from a node of any release.
    pub fn facts(&self) -> Facts {
        Facts::of(&self.line, &self.message.body)
    }
}

/// Why a request has no useful answer. [`AskError::retry`] says whether to try again.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AskError {
    /// No answer arrived.
    #[error(transparent)]
    Connection(ConnectionError),
    /// The node refused the request and gave a reason.
    #[error("{}", refusal(.0, .1))]
    Refused(Address, ErrorAnswer),
    /// The answer does not belong to the request.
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
    /// The `Member` does not run.
    #[error("this member does not run; call `join` or `start` first")]
    Stopped,
    /// The request was redirected too often.
    #[error("{0} also redirects, after {MAX_HOPS} redirects: all these masters are busy; trying again may help")]
    Redirected(Address),
    /// The job has ended, but not with the status OK.
    #[error("{}", job_line(.0))]
    Job(Box<JobView>),
    /// The master went away before it had answered a submission with this key. It may have accepted the job.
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
            AskError::Connection(ConnectionError::Tls(..) | ConnectionError::OlderMaster(..)) => false,
            AskError::Connection(_) | AskError::Redirected(_) | AskError::Unsure(..) => true,
            AskError::Refused(_, answer) => answer.retry,
            _ => false,
        }
    }

    /// Like `retry`, for a request that changes nothing. It can be repeated even if the leader may have executed it.
    #[doc(hidden)]
    pub fn retry_reading(&self) -> bool {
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

    /// Whether the master is down, silent or stopping, which says nothing about its jobs.
    #[doc(hidden)]
    pub fn is_away(&self) -> bool {
        self.is_unreachable() || self.is_unanswered() || self.is_code(&ErrorCode::Stopping)
    }

    /// Whether only other credentials can help.
    #[doc(hidden)]
    pub fn is_denied(&self) -> bool {
        matches!(self, AskError::Refused(_, answer) if is_denial(&answer.code))
            || matches!(self, AskError::Connection(ConnectionError::Tls(..)))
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

/// What nodes advise in the words of the protocol, and the same advice for a user of the command line. Nodes of all
/// versions send the former, and programs that speak the protocol need it.
const ADVICE: [(&str, &str); 14] = [
    ("WORKERS and NODES list them", "`node member ls` lists them"),
    ("MEMBERS lists them", "`node member ls` lists them"),
    ("WORKERS lists them", "`node member ls` lists them"),
    ("NODES lists them", "`node member ls` lists them"),
    ("NODES without fields lists all", "`node member ls` lists all"),
    ("LOANS lists them", "`node loan ls` lists them"),
    ("CALL without fields lists", "`node call` lists"),
    ("the task FLEET changes", "`node app run` changes"),
    ("ask for its RESULT", "see `node job show`"),
    ("without a KEY, the same line", "without --key, the same command"),
    ("with FORCE true", "with --force"),
    ("CONFIRM must be the GROUP_ID", "--confirm must be the id of the group"),
    ("such as 1500 or \"1.5s\"", "such as 1.5s"),
    (" as TOKEN in HELLO, or as a bearer token over HTTP", ""),
];

/// An error answer as one sentence, which names commands and not the tasks of the protocol.
pub fn refusal(address: &Address, answer: &ErrorAnswer) -> String {
    let detail = match answer.code {
        ErrorCode::UnknownTask => "it runs an older version or another program, which does not know this request",
        _ if answer.detail.is_empty() => answer.code.as_str(),
        _ => answer.detail.trim_end_matches('.'),
    };
    let detail = ADVICE
        .iter()
        .fold(detail.to_owned(), |detail, (protocol, command)| detail.replace(protocol, &PROGRAM.substitute(command)));
    let again = match answer.code {
        ErrorCode::Unauthorized if shown::demands_tls(answer) => "; add --tls-ca FILE",
        ErrorCode::Unauthorized if shown::lacks_secret(answer) => "",
        ErrorCode::Unauthorized => "; give a valid token in --token-file or NODE_TOKEN",
        ErrorCode::Forbidden => &format!("; `{PROGRAM} admin token` creates tokens with other rights"),
        // These last until somebody corrects a name or starts something, which the detail says.
        ErrorCode::NotFound | ErrorCode::NoService | ErrorCode::NoQuorum => "",
        _ if answer.retry && !detail.contains("try again") => "; trying again may help",
        _ => "",
    };
    printable(&format!("{address} refused: {detail} ({}){again}", answer.code.as_str())).replace('\n', " ")
}

/// A job on one line: its id, its status and the reason.
pub fn job_line(job: &JobView) -> String {
    let attempt = if job.attempt > 1 { format!(", attempt {}", job.attempt) } else { String::new() };
    let reason = job.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
    printable(&format!("{} {}{attempt}{reason}", job.job_id, job.status.as_str())).replace('\n', " ")
}

/// Whether a request has the same effect if a node gets it twice.
///
/// A SUBMIT without KEY would create two jobs. A CALL may have side effects. A late KICK could kick a job that has been
/// buried again since. A second PUBLISH could replace a later write.
pub(crate) fn may_repeat(body: &Body) -> bool {
    match body {
        Body::Submit(submit) => submit.key.is_some(),
        Body::SubmitWith(with) => with.submit.key.is_some(),
        Body::FleetChange(change) => change.is_dry_run(),
        Body::Call(_) | Body::Broadcast(_) | Body::Kick(_) | Body::Retry(_) | Body::Publish(_) | Body::Query { .. } => {
            false
        }
        _ => true,
    }
}

/// A conversation with one node. Tests replace it by a script.
pub trait Conversation {
    /// Address of the node.
    fn address(&self) -> &Address;
    /// Sends a message, and connects first if necessary.
    fn send(&mut self, message: &Message) -> Result<(), AskError>;
    /// Reads the next line. Without a deadline it waits indefinitely.
    fn receive(&mut self, deadline: Option<Instant>) -> Result<Reply, AskError>;
    /// Time limit for an answer that is due at once.
    fn patience(&self) -> Duration;
    /// Whether the open connection has been used before, so that the node may have closed it in the meantime.
    fn is_reused(&self) -> bool;
    /// Whether a master has answered this client before, so that its address is not simply wrong.
    fn is_acquainted(&self) -> bool {
        false
    }
    /// Notes that the user knows this reason for a wait.
    fn note_told(&self, _reason: &str) {}
    /// Reads the next line of a wait for this job, and meanwhile watches the node.
    fn attend(&mut self, _job: &JobRef, deadline: Instant, _silence: &mut Silence) -> Result<Reply, AskError> {
        self.receive(Some(deadline))
    }
    /// Looks for a job at all masters of the cluster, and goes on with the one that has it.
    fn find(&mut self, _job: &JobRef) -> Search {
        Search::Nowhere
    }
    /// A second connection to the same node, for another thread.
    fn second(&self) -> Option<Connection> {
        None
    }
    /// Goes on with another master, if the user has named several and one is there.
    fn move_on(&mut self) -> bool {
        false
    }
}

impl Conversation for Connection {
    fn address(&self) -> &Address {
        Connection::address(self)
    }

    fn send(&mut self, message: &Message) -> Result<(), AskError> {
        if message.body.as_submit().is_some() {
            self.require(message.body.newer_option())?;
        }
        Ok(self.send_bytes(&line(message)?)?)
    }

    fn receive(&mut self, deadline: Option<Instant>) -> Result<Reply, AskError> {
        let line = self.answer(deadline)?;
        decode(self.address(), line)
    }

    fn patience(&self) -> Duration {
        self.patience
    }

    fn is_reused(&self) -> bool {
        self.has_answered()
    }

    fn is_acquainted(&self) -> bool {
        self.masters().have_answered()
    }

    fn note_told(&self, reason: &str) {
        self.masters().note_told(reason);
    }

    fn attend(&mut self, job: &JobRef, deadline: Instant, silence: &mut Silence) -> Result<Reply, AskError> {
        Connection::attend(self, job, deadline, silence)
    }

    fn find(&mut self, job: &JobRef) -> Search {
        Connection::find(self, job)
    }

    fn second(&self) -> Option<Connection> {
        Some(self.glance_at(self.address()))
    }

    fn move_on(&mut self) -> bool {
        self.masters().are_several_named() && self.open_another()
    }
}

/// Decodes a line from the node at `address`.
pub fn decode(address: &Address, line: String) -> Result<Reply, AskError> {
    let message = wire::decode(line.as_bytes()).map_err(|_| unexpected(address, &line))?;
    Ok(Reply { line, message })
}

/// Encodes a message as a line.
pub fn line(message: &Message) -> Result<Vec<u8>, AskError> {
    let mut line = Vec::with_capacity(256);
    wire::encode(message, &mut line);
    let length = line.len().saturating_sub(1);
    if length > MAX_LINE_BYTES { Err(AskError::TooLong(length)) } else { Ok(line) }
}

/// Sends a request and waits `more` than the patience for the answer. An error answer becomes an error.
pub fn ask(talk: &mut dyn Conversation, body: Body, more: Duration) -> Result<Reply, AskError> {
    let repeat = may_repeat(&body) && talk.is_reused();
    let message = Message::plain(body);
    let reply = match ask_once(talk, &message, more) {
        Err(error) if repeat && error.is_lost() => ask_once(talk, &message, more),
        outcome => outcome,
    }?;
    accept(talk.address(), reply)
}

fn ask_once(talk: &mut dyn Conversation, message: &Message, more: Duration) -> Result<Reply, AskError> {
    talk.send(message)?;
    let deadline = Instant::now() + talk.patience() + more;
    loop {
        let reply = talk.receive(Some(deadline))?;
        // An answer with an ID is a late one, to a question that `waiting` has asked beside another.
        if reply.message.id.is_none() {
            return Ok(reply);
        }
    }
}

/// Submits a job, and again for a minute if its master goes away before the answer. Give it a key, which prevents a
/// second job; without one it is sent only once.
pub fn submit(
    talk: &mut dyn Conversation,
    submit: &Submit,
    options: &JobOptions,
    pause: &mut dyn FnMut(Duration),
) -> Result<Reply, AskError> {
    let mut submission = Submission::new(submit.key.clone(), Some(options));
    let mut pauses = PAUSES;
    let mut waited = Duration::ZERO;
    // Files may take minutes to reach a second master. Until then the first one answers STORE_SLOW every ten seconds.
    let may_be_slow = submit.key.is_some() && options.files.is_some();
    let wait = if may_be_slow { Duration::from_secs(10) } else { Duration::ZERO };
    loop {
        let began = Instant::now();
        let request = Message::plain(Body::submit(submit.clone(), options.clone()));
        let answer = ask_once(talk, &request, wait);
        let cause = answer.as_ref().map_or(Cause::Other, |reply| reply.facts().cause());
        let error = match answer.and_then(|reply| accept(talk.address(), reply)) {
            Err(_) if may_be_slow && cause == Cause::BeingCopied => {
                pause(Duration::from_millis(100));
                continue;
            }
            Err(error) => error,
            answered => return answered,
        };
        match submission.after(talk, &error, cause) {
            Next::Fail => return Err(error),
            _ if waited >= AWAY => return Err(submission.give_up(error)),
            // A master that has the job knows its key, and answers without making another one.
            Next::Accepted(_) | Next::Repeat => {}
        }
        let time = pauses.fail();
        waited += began.elapsed() + time;
        pause(time);
    }
}

/// Turns an error answer into an error.
pub(crate) fn accept(address: &Address, reply: Reply) -> Result<Reply, AskError> {
    match reply.message.body {
        Body::Error(answer) => Err(AskError::Refused(address.clone(), *answer)),
        _ => Ok(reply),
    }
}

/// The error for a line that does not belong to the request.
pub fn unexpected(address: &Address, line: &str) -> AskError {
    AskError::Unexpected(address.clone(), excerpt(line))
}

/// The start of an answer, for an error message.
pub fn excerpt(line: &str) -> String {
    printable(&line.chars().take(EXCERPT).collect::<String>())
}

/// Follows redirects, at most [`MAX_HOPS`]. `ask` is called with each node, beginning with `first`, and the number of
/// hops so far. If the target of a redirect cannot be reached, the node that sent the redirect is asked again with the
/// maximum number of hops, so that it must serve the request itself.
///
/// Returns the answer, and the conversation with the node that gave it unless that is `first`.
pub fn follow(
    first: &mut dyn Conversation,
    open: &mut dyn FnMut(&Address) -> Box<dyn Conversation>,
    ask: &mut dyn FnMut(&mut dyn Conversation, u32) -> Result<Reply, AskError>,
) -> Result<(Option<Box<dyn Conversation>>, Reply), AskError> {
    let mut hops = 0;
    let mut sender: Option<Address> = None;
    let mut other: Option<Box<dyn Conversation>> = None;
    loop {
        let talk: &mut dyn Conversation = match &mut other {
            Some(other) => other.as_mut(),
            None => &mut *first,
        };
        let reply = match ask(talk, hops) {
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
            return Err(AskError::Redirected(talk.address().clone()));
        }
        // Hops are also counted here, in case a node does not count them.
        hops = redirect.hops.clamp(hops + 1, MAX_HOPS);
        sender = Some(talk.address().clone());
        other = Some(open(&redirect.target));
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::{Call, JobId, JobRef, JobsQuery, Json, ServiceName};

    use super::*;
    use crate::scripted::{Act, Script, redirect, submit};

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
    fn only_what_may_be_done_twice_is_ever_sent_twice() {
        let id = || JobRef::Id(JobId::new("a-1-1").unwrap());
        assert!(!may_repeat(&Body::Submit(Box::new(submit(None)))));
        assert!(may_repeat(&Body::Submit(Box::new(submit(Some("k"))))));
        assert!(!may_repeat(&call(0)) && !may_repeat(&Body::Kick(id())));
        assert!(may_repeat(&Body::Cancel(id())) && may_repeat(&Body::Jobs(Box::<JobsQuery>::default())));
    }

    #[test]
    fn a_used_connection_that_the_node_closed_is_opened_again_for_a_question_and_not_for_a_call() {
        let acts = || [Act::Say(Body::NoTask), Act::Close, Act::Say(Body::NoTask)];
        let mut script = Script::new("a:1", acts());
        ask(&mut script, jobs(), Duration::ZERO).unwrap();
        ask(&mut script, jobs(), Duration::ZERO).unwrap();
        assert_eq!(script.told().len(), 3);

        for body in [call(0), Body::Submit(Box::new(submit(None)))] {
            let mut script = Script::new("a:1", acts());
            ask(&mut script, jobs(), Duration::ZERO).unwrap();
            assert!(ask(&mut script, body, Duration::ZERO).unwrap_err().is_lost());
            assert_eq!(script.told().len(), 2, "it was not sent again");
        }
    }

    #[test]
    fn a_new_connection_that_is_lost_is_an_error_for_who_asked() {
        let mut script = Script::new("a:1", [Act::Close, Act::Say(Body::NoTask)]);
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
        let mut script =
            Script::new("a:1", [Act::Say(Body::Error(Box::new(ErrorAnswer::new("JOBS", ErrorCode::Busy, "x"))))]);
        assert!(ask(&mut script, jobs(), Duration::ZERO).unwrap_err().is_code(&ErrorCode::Busy));
    }

    fn followed(acts: impl IntoIterator<Item = Act>) -> (Result<String, AskError>, Vec<(String, u32)>) {
        let script = Script::new("a:1", acts);
        let mut first = script.at(&"a:1".parse().unwrap());
        let outcome = follow(&mut first, &mut |address| Box::new(script.at(address)), &mut |talk, hops| {
            ask(talk, call(hops), Duration::ZERO)
        });
        let heard = script.heard.borrow();
        let hops = heard.iter().map(|(address, body)| match body {
            Body::Call(call) => (address.clone(), call.hops),
            other => panic!("{other:?}"),
        });
        let served = |(other, _): (Option<Box<dyn Conversation>>, _)| {
            other.map_or_else(|| "a:1".to_owned(), |other| other.address().to_string())
        };
        (outcome.map(served), hops.collect())
    }

    #[test]
    fn redirects_are_followed_and_counted_at_most_three_times() {
        let at = |address: &str, hops| (address.to_owned(), hops);
        let (served, asked) = followed([redirect("b:1", 1), redirect("c:1", 2), Act::Say(Body::NoTask)]);
        assert_eq!((served.unwrap().as_str(), asked), ("c:1", vec![at("a:1", 0), at("b:1", 1), at("c:1", 2)]));
        // This node does not count the hops.
        let circle = || (0..9).map(|_| redirect("a:1", 0));
        let (served, asked) = followed(circle());
        assert!(matches!(served, Err(AskError::Redirected(_))), "{served:?}");
        assert_eq!(asked.iter().map(|(_, hops)| *hops).collect::<Vec<_>>(), [0, 1, 2, 3]);
    }

    #[test]
    fn who_sent_to_a_node_that_is_gone_is_asked_to_serve() {
        let (served, asked) = followed([redirect("b:1", 1), Act::Refuse, Act::Say(Body::NoTask)]);
        assert_eq!(served.unwrap(), "a:1");
        assert_eq!(asked, [("a:1".to_owned(), 0), ("a:1".to_owned(), MAX_HOPS)]);
        let (served, _) = followed([Act::Refuse]);
        assert!(served.unwrap_err().is_unreachable(), "the first node is not passed over");
    }
}
