//! What a member needs to ask its lab for credentials, and how it finds a way to each master.
//!
//! A request goes only to a server whose certificate comes from the authority with the card's fingerprint. A master has
//! several addresses, of which a member may reach any or none, so they are tried side by side.

use std::io::{self, BufReader, Write};
use std::net::ToSocketAddrs;
use std::thread;
use std::time::Duration;

use crossbeam_channel::unbounded;
use mutirao_sorted::SortedMap;
use mutirao_transport::blocking::Stream;
use mutirao_transport::blocking::http::{Head, request};
use mutirao_transport::tls::{ANY_MASTER, Trust, client_config};
use mutirao_wire::cause::Cause;
use mutirao_wire::{Address, quote, sentences};
use serde::{Deserialize, Serialize};

use crate::admission::{Answer, Request};
use crate::circles::Greeting;
use crate::clones::Standing;
use crate::home::Stored;
use crate::proof::{LabProof, Proof, id_of};
use crate::roster::parse_name;
use crate::{CredentialError, Outcome};

/// For a connection, and again for its answer.
const PATIENCE: Duration = Duration::from_secs(4);

/// The head start of an address before the next one is tried.
const HEAD_START: Duration = Duration::from_millis(250);

/// The most addresses of one master, and the most masters. A neighbour could otherwise name any number.
pub const MAX_ADDRESSES: usize = 6;
const MAX_MASTERS: usize = 64;

/// The most earlier routes to one master.
const MAX_SPARE: usize = 16;

const MAX_ANSWER_BYTES: usize = 8 << 20;

/// The addresses of masters, by their ids.
pub type Addresses = SortedMap<String, Vec<String>>;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Card {
    /// Of the lab's authority.
    pub fingerprint: String,
    /// The private key of the member. It does not expire.
    pub key: String,
    /// What the masters say about themselves.
    pub masters: Addresses,
    /// The address at which each master was last reached from here.
    pub routes: SortedMap<String, String>,
    /// Earlier routes, the latest first. No master announces a tunnel or a forwarded port.
    #[serde(default)]
    pub spare: Addresses,
    /// What a master has last said about the place of this machine.
    #[serde(default)]
    pub standing: Standing,
}

impl Stored for Card {
    const FILE: &str = "card.json";
}

impl Card {
    /// The id of the member.
    pub fn id(&self) -> String {
        id_of(&self.key)
    }

    /// One address for each master other than this member. Those that were reached come first, and the first master
    /// of these is the one that `first` names.
    pub fn addresses(&self, first: &str) -> Vec<String> {
        let unreached = self.masters.iter().filter(|(id, _)| !self.routes.contains_key(*id) && **id != self.id());
        let others = self.routes.iter().filter(|(id, _)| *id != first).map(|(_, route)| route);
        let reached = self.routes.get(first).into_iter().chain(others);
        reached.chain(unreached.filter_map(|(_, addresses)| addresses.last())).cloned().collect()
    }

    /// Asks the master `wanted`, or any master, and notes what it says about the masters. The last route is tried first.
    pub fn ask(&mut self, wanted: Option<&str>, request: &Request) -> Result<Answer, CredentialError> {
        let is_wanted = |id: &str| wanted.is_none_or(|wanted| wanted == id);
        let mut addresses: Vec<&String> = self.routes.iter().filter(|it| is_wanted(it.0)).map(|it| it.1).collect();
        let known = addresses.len();
        let others = self.masters.iter().chain(&self.spare).filter(|(id, _)| is_wanted(id));
        for address in others.flat_map(|(_, addresses)| addresses) {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        // A route that is only slow must not be given up, because nodes have connections on it.
        let (route, answer) = match self.race(&addresses[..known], request, &is_wanted) {
            Err(CredentialError::Unreached(_)) if addresses.len() > known => {
                self.race(&addresses[known..], request, &is_wanted)
            }
            result => result,
        }?;
        self.reached(route, &answer);
        Ok(answer)
    }

    /// Like [`Card::ask`], for whichever master is at this address.
    pub(crate) fn ask_at(&mut self, address: &String, request: &Request) -> Result<Answer, CredentialError> {
        let (route, answer) = self.race(&[address], request, &|_| true)?;
        self.reached(route, &answer);
        Ok(answer)
    }

    fn reached(&mut self, route: String, answer: &Answer) {
        self.routes.retain(|_, known| *known != route);
        self.routes.insert(answer.master.clone(), route);
        self.know(answer.masters.clone());
        self.standing = answer.standing.unwrap_or(self.standing);
    }

    /// Remembers an address of the master `id`, to try when its route fails.
    pub fn keep(&mut self, id: &str, address: &String) {
        if self.masters.contains_key(id) && self.routes.get(id) != Some(address) {
            let spare = self.spare.entry(id.to_owned()).or_default();
            spare.retain(|known| known != address);
            spare.insert(0, address.clone());
            spare.truncate(MAX_SPARE);
        }
    }

    /// Remembers all routes of the card that this one replaces.
    pub(crate) fn keep_routes_of(&mut self, earlier: &Card) {
        let spare = earlier.spare.iter().flat_map(|(id, all)| all.iter().rev().map(move |address| (id, address)));
        spare.chain(&earlier.routes).for_each(|(id, address)| self.keep(id, address));
    }

    /// Replaces the list of masters.
    pub fn know(&mut self, masters: Addresses) {
        self.routes.retain(|id, _| masters.contains_key(id));
        self.spare.retain(|id, _| masters.contains_key(id));
        self.masters = masters;
    }

    /// The first answer from one of these addresses, with that address.
    fn race(
        &self,
        addresses: &[&String],
        request: &Request,
        is_wanted: &dyn Fn(&str) -> bool,
    ) -> Result<(String, Answer), CredentialError> {
        let (tell, told) = unbounded();
        let mut waiting = addresses.iter();
        let mut faults = Vec::new();
        let mut refusal = None;
        while faults.len() < addresses.len() {
            if let Some(address) = waiting.next().map(ToString::to_string) {
                let card = self.clone();
                let request = request.clone();
                let tell = tell.clone();
                thread::spawn(move || {
                    let result = post(&address, &card, request).map_err(|error| error.to_string());
                    tell.send((address, result)).is_ok()
                });
            }
            match told.recv_timeout(HEAD_START) {
                Ok((address, Ok(Ok(answer)))) if is_wanted(&answer.master) => return Ok((address, answer)),
                Ok((address, Ok(Ok(_)))) => faults.push(format!("{address}: another master of the lab answers there")),
                // Another master may know an invitation or a new member that this one does not.
                Ok((_, Ok(Err(why)))) => faults.push(refusal.insert(why).to_string()),
                Ok((address, Err(why))) => faults.push(format!("{address}: {why}")),
                Err(_) => {}
            }
        }
        Err(refusal.unwrap_or_else(|| CredentialError::Unreached(faults.join("; "))))
    }
}

/// Sends one request. The inner error is a refusal.
fn post(address: &str, card: &Card, mut asked: Request) -> Outcome<Result<Answer, CredentialError>> {
    let mut connected = Err(io::Error::other("the name has no address"));
    for socket in address.to_socket_addrs().map_err(|_| "the name is unknown here")? {
        connected = connected.or_else(|_| Stream::connect(socket, PATIENCE));
    }
    let mut stream = connected?;
    stream.socket.set_nodelay(true)?;
    let mut tls =
        rustls::ClientConnection::new(client_config(Trust::pinned(&card.fingerprint), None), ANY_MASTER.try_into()?)?;
    tls.complete_io(&mut stream).map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData => {
            format!("it has no valid certificate with the lab's fingerprint ({error}), so nothing was sent")
        }
        _ => "it does not answer with TLS, so nothing was sent".to_owned(),
    })?;
    let certificate = tls.peer_certificates().and_then(<[_]>::first).ok_or("it has shown no certificate")?;
    asked.knows_circles = true;
    asked.proof = Proof::new(&card.key, certificate);
    asked.previous = asked.previous_key.as_ref().map(|key| Proof::new(key, certificate));
    asked.lab = asked.authority_files.as_ref().and_then(|(authority, key)| LabProof::new(authority, key, certificate));
    let body = serde_json::to_string(&asked)?;
    let mut stream = rustls::StreamOwned::new(tls, stream);
    let fields = format!("Content-Length: {}\r\nConnection: close\r\n", body.len());
    stream.write_all((request("POST", "/lab", address, &fields) + &body).as_bytes())?;
    let mut reader = BufReader::new(stream);
    let head = Head::read(&mut reader)?.map_err(|_| "the answer is not HTTP")?;
    let mut bytes = Vec::new();
    head.read_body(&mut reader, MAX_ANSWER_BYTES, &mut bytes)?;
    let json: serde_json::Value = serde_json::from_slice(&bytes)?;
    let detail = quote(json["detail"].as_str().unwrap_or_default(), 300).to_string();
    match head.status {
        200 => Ok(Ok(serde_json::from_value(json).ok().filter(is_sound).ok_or("the answer is invalid")?)),
        401 if sentences::of_admission(json["cause"].as_str(), &detail) == Cause::Revoked => {
            Ok(Err(CredentialError::Revoked))
        }
        401 => Ok(Err(CredentialError::Refused(detail))),
        status => Err(format!("it answers {status}: {detail}"))?,
    }
}

/// Whether an answer can be shown and stored. That of a neighbour is not to be trusted.
fn is_sound(answer: &Answer) -> bool {
    let are_valid =
        |all: &Vec<String>| all.len() <= MAX_ADDRESSES && all.iter().all(|it| it.parse::<Address>().is_ok());
    [&answer.lab, &answer.name].into_iter().all(|name| parse_name(name).is_ok())
        && answer.masters.len() <= MAX_MASTERS
        && answer.masters.contains_key(&answer.master)
        && answer.masters.values().all(are_valid)
        && answer.circle.as_ref().is_none_or(Greeting::is_sound)
}
