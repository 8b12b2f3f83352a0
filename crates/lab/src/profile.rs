//! A member's profile: the key and the master addresses that it needs to request credentials from its lab.
//!
//! Requests are only sent to a server whose certificate was issued by the CA with the profile's fingerprint. A master
//! has several addresses, any of which may be unreachable, so they are tried concurrently.

use std::collections::BTreeMap;
use std::io::{self, BufReader, Write};
use std::net::ToSocketAddrs;
use std::thread;
use std::time::Duration;

use crossbeam_channel::unbounded;
use mutirao_transport::blocking::BlockingStream;
use mutirao_transport::blocking::http::{ResponseInfo, request};
use mutirao_transport::tls::{ANY_MASTER, TrustStore, client_config};
use mutirao_wire::cause::Cause;
use mutirao_wire::{Address, quote};
use serde::{Deserialize, Serialize};

use crate::admission::{AdmissionAnswer, AdmissionRequest};
use crate::circles::CircleGreeting;
use crate::clones::CloneStatus;
use crate::home::LabFile;
use crate::proof::{LabProof, MemberProof, member_id};
use crate::roster::parse_name;
use crate::{CredentialError, LabResult};

/// The timeout for connecting, and again for the response.
const TIMEOUT: Duration = Duration::from_secs(4);

/// How long to wait for one address before also trying the next.
const STAGGER_DELAY: Duration = Duration::from_millis(250);

/// Limits on the addresses per master and on the number of masters. Without them, a neighbour could send any number.
pub const MAX_ADDRESSES: usize = 6;
const MAX_MASTERS: usize = 64;

/// The maximum number of previously working addresses remembered per master.
const MAX_FALLBACK_ROUTES: usize = 16;

const MAX_ANSWER_BYTES: usize = 8 << 20;

/// The addresses of each master, keyed by master id.
pub type MasterAddresses = BTreeMap<String, Vec<String>>;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MemberProfile {
    /// The fingerprint of the lab's CA.
    pub fingerprint: String,
    /// The private key of the member. It does not expire.
    pub key: String,
    /// The addresses that the masters advertise.
    pub masters: MasterAddresses,
    /// The address at which each master was last reached from here.
    pub routes: BTreeMap<String, String>,
    /// The addresses at which each master was reached earlier, most recent first. They are kept because masters do not
    /// advertise tunnels or forwarded ports.
    #[serde(rename = "spare", default)]
    pub fallback_routes: MasterAddresses,
    /// Whether this machine is a clone, as last reported by a master.
    #[serde(rename = "standing", default)]
    pub clone_status: CloneStatus,
}

impl LabFile for MemberProfile {
    const FILE: &str = "card.json";
}

impl MemberProfile {
    /// The member's id, which is derived from its key.
    pub fn id(&self) -> String {
        member_id(&self.key)
    }

    /// Returns one address for each master other than this member. Masters with a known route come first, starting with
    /// the one whose id is `first`.
    pub fn addresses(&self, first: &str) -> Vec<String> {
        let unreached = self.masters.iter().filter(|(id, _)| !self.routes.contains_key(*id) && **id != self.id());
        let others = self.routes.iter().filter(|(id, _)| *id != first).map(|(_, route)| route);
        let reached = self.routes.get(first).into_iter().chain(others);
        reached.chain(unreached.filter_map(|(_, addresses)| addresses.last())).cloned().collect()
    }

    /// Sends a request to the master `wanted`, or to any master, and updates the master list from the answer. The last
    /// working route is tried first.
    pub fn request(
        &mut self,
        wanted: Option<&str>,
        request: &AdmissionRequest,
    ) -> Result<AdmissionAnswer, CredentialError> {
        let is_wanted = |id: &str| wanted.is_none_or(|wanted| wanted == id);
        let mut addresses: Vec<&String> = self.routes.iter().filter(|it| is_wanted(it.0)).map(|it| it.1).collect();
        let known = addresses.len();
        let others = self.masters.iter().chain(&self.fallback_routes).filter(|(id, _)| is_wanted(id));
        for address in others.flat_map(|(_, addresses)| addresses) {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        // Don't abandon a route that is merely slow, because nodes have open connections on it.
        let (route, answer) = match self.race(&addresses[..known], request, &is_wanted) {
            Err(CredentialError::Unreachable(_)) if addresses.len() > known => {
                self.race(&addresses[known..], request, &is_wanted)
            }
            result => result,
        }?;
        self.record_route(route, &answer);
        Ok(answer)
    }

    /// Like [`MemberProfile::request`], for whichever master is at this address.
    pub(crate) fn request_at(
        &mut self,
        address: &String,
        request: &AdmissionRequest,
    ) -> Result<AdmissionAnswer, CredentialError> {
        let (route, answer) = self.race(&[address], request, &|_| true)?;
        self.record_route(route, &answer);
        Ok(answer)
    }

    fn record_route(&mut self, route: String, answer: &AdmissionAnswer) {
        self.routes.retain(|_, known| *known != route);
        self.routes.insert(answer.master.clone(), route);
        self.set_masters(answer.masters.clone());
        self.clone_status = answer.clone_status.unwrap_or(self.clone_status);
    }

    /// Remembers an address of the master `id`, to try when its route fails.
    pub fn add_fallback(&mut self, id: &str, address: &String) {
        if self.masters.contains_key(id) && self.routes.get(id) != Some(address) {
            let fallback_routes = self.fallback_routes.entry(id.to_owned()).or_default();
            fallback_routes.retain(|known| known != address);
            fallback_routes.insert(0, address.clone());
            fallback_routes.truncate(MAX_FALLBACK_ROUTES);
        }
    }

    /// Keeps all routes of the profile being replaced as fallbacks.
    pub(crate) fn inherit_routes(&mut self, earlier: &MemberProfile) {
        let fallback_routes =
            earlier.fallback_routes.iter().flat_map(|(id, all)| all.iter().rev().map(move |address| (id, address)));
        fallback_routes.chain(&earlier.routes).for_each(|(id, address)| self.add_fallback(id, address));
    }

    /// Replaces the list of masters, and drops the routes to those that are no longer listed.
    pub fn set_masters(&mut self, masters: MasterAddresses) {
        self.routes.retain(|id, _| masters.contains_key(id));
        self.fallback_routes.retain(|id, _| masters.contains_key(id));
        self.masters = masters;
    }

    /// Tries the addresses concurrently with staggered starts. Returns the first successful answer and its address.
    fn race(
        &self,
        addresses: &[&String],
        request: &AdmissionRequest,
        is_wanted: &dyn Fn(&str) -> bool,
    ) -> Result<(String, AdmissionAnswer), CredentialError> {
        let (sender, receiver) = unbounded();
        let mut waiting = addresses.iter();
        let mut errors = Vec::new();
        let mut refusal = None;
        while errors.len() < addresses.len() {
            if let Some(address) = waiting.next().map(ToString::to_string) {
                let profile = self.clone();
                let request = request.clone();
                let sender = sender.clone();
                thread::spawn(move || {
                    let result = post(&address, &profile, request).map_err(|error| error.to_string());
                    sender.send((address, result)).is_ok()
                });
            }
            match receiver.recv_timeout(STAGGER_DELAY) {
                Ok((address, Ok(Ok(answer)))) if is_wanted(&answer.master) => return Ok((address, answer)),
                Ok((address, Ok(Ok(_)))) => {
                    errors.push(format!("{address}: this address belongs to a different master of the lab"))
                }
                // Keep trying after a refusal: another master may know an invitation or a new member that the refusing
                // one does not.
                Ok((_, Ok(Err(why)))) => errors.push(refusal.insert(why).to_string()),
                Ok((address, Err(why))) => errors.push(format!("{address}: {why}")),
                Err(_) => {}
            }
        }
        Err(refusal.unwrap_or_else(|| CredentialError::Unreachable(errors.join("; "))))
    }
}

/// Sends one `POST /lab` request. The inner error means that the master refused it.
fn post(
    address: &str,
    profile: &MemberProfile,
    mut outgoing: AdmissionRequest,
) -> LabResult<Result<AdmissionAnswer, CredentialError>> {
    let mut connected = Err(io::Error::other("the host name has no address"));
    for socket in address.to_socket_addrs().map_err(|_| "cannot resolve the host name")? {
        connected = connected.or_else(|_| BlockingStream::connect(socket, TIMEOUT));
    }
    let mut stream = connected?;
    stream.socket.set_nodelay(true)?;
    let mut tls = rustls::ClientConnection::new(
        client_config(TrustStore::pinned(&profile.fingerprint), None),
        ANY_MASTER.try_into()?,
    )?;
    tls.complete_io(&mut stream).map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData => {
            format!(
                "the server at this address could not prove that it is a master of the lab ({error}), so nothing \
                 was sent"
            )
        }
        _ => "the server at this address does not answer with TLS as a lab's master would, so nothing was sent"
            .to_owned(),
    })?;
    let certificate = tls
        .peer_certificates()
        .and_then(<[_]>::first)
        .ok_or("the server sent no certificate to prove that it is a master of the lab, so nothing was sent")?;
    outgoing.knows_circles = true;
    outgoing.knows_users = true;
    outgoing.proof = MemberProof::new(&profile.key, certificate);
    outgoing.previous = outgoing.previous_key.as_ref().map(|key| MemberProof::new(key, certificate));
    outgoing.lab = outgoing.ca_files.as_ref().and_then(|(authority, key)| LabProof::new(authority, key, certificate));
    let body = serde_json::to_string(&outgoing)?;
    let mut stream = rustls::StreamOwned::new(tls, stream);
    let fields = format!("Content-Length: {}\r\nConnection: close\r\n", body.len());
    stream.write_all((request("POST", "/lab", address, &fields) + &body).as_bytes())?;
    let mut reader = BufReader::new(stream);
    let head = ResponseInfo::read(&mut reader)?
        .map_err(|_| "the server did not answer in HTTP as a lab's master would; check the address and port")?;
    let mut bytes = Vec::new();
    head.read_body(&mut reader, MAX_ANSWER_BYTES, &mut bytes)?;
    let json: serde_json::Value = serde_json::from_slice(&bytes)?;
    let detail = quote(json["detail"].as_str().unwrap_or_default(), 300).to_string();
    match head.status {
        200 => Ok(Ok(serde_json::from_value(json).ok().filter(is_valid).ok_or(
            "the master's response is invalid, so it was ignored; check that both machines run the same release",
        )?)),
        401 if json["cause"] == Cause::Revoked.as_str() => Ok(Err(CredentialError::Revoked)),
        401 => Ok(Err(CredentialError::Refused(detail))),
        status => Err(format!("the server returned HTTP {status}: {detail}"))?,
    }
}

/// Whether an answer is safe to display and store. Answers from neighbours are untrusted.
fn is_valid(answer: &AdmissionAnswer) -> bool {
    let are_valid =
        |all: &Vec<String>| all.len() <= MAX_ADDRESSES && all.iter().all(|it| it.parse::<Address>().is_ok());
    [&answer.lab, &answer.name].into_iter().all(|name| parse_name(name).is_ok())
        && answer.masters.len() <= MAX_MASTERS
        && answer.masters.contains_key(&answer.master)
        && answer.masters.values().all(are_valid)
        && answer.circle.as_ref().is_none_or(CircleGreeting::is_valid)
}
