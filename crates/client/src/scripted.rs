//! Nodes that follow a script, for the tests of this crate and of those above it. No product code uses them.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::BufReader;
use std::net::{TcpListener, TcpStream};
use std::rc::Rc;
use std::thread;
use std::time::{Duration, Instant};

use mutirao_wire::{Address, Body, JobId, JobStatus, JobView, Json, Message, Redirect, ServiceName, Submit, Watch};

use super::ask::{AskError, Conversation, Reply};
use super::connection::ConnectionError;

/// Next action of a scripted node.
pub enum Act {
    /// Answers with this message.
    Say(Body),
    /// Closes the connection.
    Close,
    /// Refuses the connection.
    Refuse,
}

/// A scripted node that records the messages it gets, with its address.
pub struct Script {
    address: Address,
    acts: Rc<RefCell<VecDeque<Act>>>,
    pub(crate) heard: Rc<RefCell<Vec<(String, Body)>>>,
    answered: bool,
}

impl Script {
    pub fn new(address: &str, acts: impl IntoIterator<Item = Act>) -> Script {
        let acts = Rc::new(RefCell::new(acts.into_iter().collect()));
        Script { address: address.parse().unwrap(), acts, heard: Rc::default(), answered: false }
    }

    /// Uses the same script under another address.
    pub fn at(&self, address: &Address) -> Script {
        let acts = Rc::clone(&self.acts);
        let heard = Rc::clone(&self.heard);
        Script { address: address.clone(), acts, heard, answered: false }
    }

    pub fn told(&self) -> Vec<Body> {
        self.heard.borrow().iter().map(|(_, body)| body.clone()).collect()
    }
}

impl Conversation for Script {
    fn address(&self) -> &Address {
        &self.address
    }

    fn send(&mut self, message: &Message) -> Result<(), AskError> {
        // Additional queries get no answer here.
        if message.id.is_some() {
            return Ok(());
        }
        if matches!(self.acts.borrow().front(), Some(Act::Refuse)) {
            self.acts.borrow_mut().pop_front();
            return Err(ConnectionError::NobodyListens(self.address.clone()).into());
        }
        self.heard.borrow_mut().push((self.address.to_string(), message.body.clone()));
        Ok(())
    }

    fn receive(&mut self, _deadline: Option<Instant>) -> Result<Reply, AskError> {
        match self.acts.borrow_mut().pop_front().expect("nothing is left in the script") {
            Act::Say(body) => {
                self.answered = true;
                Ok(Reply { line: String::new(), message: Message::plain(body) })
            }
            Act::Close => {
                self.answered = false;
                Err(ConnectionError::Closed(self.address.clone()).into())
            }
            Act::Refuse => panic!("it had taken the connection"),
        }
    }

    fn patience(&self) -> Duration {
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

/// Redirects a call.
pub fn redirect(target: &str, hops: u32) -> Act {
    let task = "CALL".to_owned();
    let target = target.parse().unwrap();
    Act::Say(Body::Redirect(Box::new(Redirect { task, target, hops, reason: "hot".to_owned() })))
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
