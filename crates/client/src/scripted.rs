//! Scripted fake nodes. This crate compiles them only for its tests; other tests get them from `mutirao-testing`.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::BufReader;
use std::net::{TcpListener, TcpStream};
use std::rc::Rc;
use std::thread;
use std::time::{Duration, Instant};

use mutirao_wire::{Address, Body, JobId, JobStatus, JobView, Json, Message, Redirect, ServiceName, Submit, Watch};

use super::ask::{AskError, NodeReply, RequestChannel};
use super::connection::ConnectionError;

/// Next action of a scripted node.
pub enum ScriptStep {
    /// Answers with this message.
    Answer(Body),
    /// Closes the connection.
    Close,
    /// Refuses the connection.
    Refuse,
}

/// A scripted node that records the messages it gets, with its address.
pub struct ScriptedNode {
    address: Address,
    steps: Rc<RefCell<VecDeque<ScriptStep>>>,
    pub(crate) received: Rc<RefCell<Vec<(String, Body)>>>,
    answered: bool,
}

impl ScriptedNode {
    pub fn new(address: &str, steps: impl IntoIterator<Item = ScriptStep>) -> ScriptedNode {
        let steps = Rc::new(RefCell::new(steps.into_iter().collect()));
        ScriptedNode { address: address.parse().unwrap(), steps, received: Rc::default(), answered: false }
    }

    /// Uses the same script under another address.
    pub fn at(&self, address: &Address) -> ScriptedNode {
        let steps = Rc::clone(&self.steps);
        let received = Rc::clone(&self.received);
        ScriptedNode { address: address.clone(), steps, received, answered: false }
    }

    pub fn requests(&self) -> Vec<Body> {
        self.received.borrow().iter().map(|(_, body)| body.clone()).collect()
    }
}

impl RequestChannel for ScriptedNode {
    fn address(&self) -> &Address {
        &self.address
    }

    fn send(&mut self, message: &Message) -> Result<(), AskError> {
        // A message with an id is an auxiliary query, such as why a job is waiting. It is not part of the script, so
        // ignore it.
        if message.id.is_some() {
            return Ok(());
        }
        if matches!(self.steps.borrow().front(), Some(ScriptStep::Refuse)) {
            self.steps.borrow_mut().pop_front();
            return Err(ConnectionError::NobodyListens(self.address.clone()).into());
        }
        self.received.borrow_mut().push((self.address.to_string(), message.body.clone()));
        Ok(())
    }

    fn receive(&mut self, _deadline: Option<Instant>) -> Result<NodeReply, AskError> {
        match self.steps.borrow_mut().pop_front().expect("nothing is left in the script") {
            ScriptStep::Answer(body) => {
                self.answered = true;
                Ok(NodeReply { line: String::new(), message: Message::plain(body) })
            }
            ScriptStep::Close => {
                self.answered = false;
                Err(ConnectionError::Closed(self.address.clone()).into())
            }
            ScriptStep::Refuse => panic!("it had taken the connection"),
        }
    }

    fn timeout(&self) -> Duration {
        Duration::from_secs(20)
    }

    fn is_reused(&self) -> bool {
        self.answered
    }
}

/// A job in this status.
pub fn job(status: JobStatus) -> JobView {
    JobView {
        job_id: JobId::new("a-1-1").unwrap(),
        status,
        service: None,
        method: None,
        attempt: 1,
        age: None,
        worker: None,
        result: None,
        reason: None,
    }
}

/// A job for the service `sleep`.
pub fn submit(key: Option<&str>) -> Submit {
    Submit {
        service: ServiceName::new("sleep").unwrap(),
        method: ServiceName::run(),
        params: Json::null(),
        priority: 4,
        delay: Duration::ZERO,
        timeout: None,
        attempts: None,
        key: key.map(str::to_owned),
        wait: None,
        output: Watch::No,
        follow: false,
        hops: 0,
        ignored: None,
    }
}

/// A step that answers a call with a redirect.
pub fn redirect(target: &str, hops: u32) -> ScriptStep {
    let task = "CALL".to_owned();
    let target = target.parse().unwrap();
    ScriptStep::Answer(Body::Redirect(Box::new(Redirect { task, target, hops, reason: "hot".to_owned() })))
}

/// Starts a test peer that handles each connection with `serve`.
pub fn peer(mut serve: impl FnMut(BufReader<TcpStream>) + Send + 'static) -> Address {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = Address::of(listener.local_addr().unwrap());
    thread::spawn(move || {
        while let Ok((stream, _)) = listener.accept() {
            serve(BufReader::new(stream));
        }
    });
    address
}
