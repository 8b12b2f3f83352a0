//! Connects the fetches of a run with [forwarding](crate::files::forwarding), if the worker's owner has turned that on.

use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mutirao_files::link::{Peer, Request, Sink};

use super::Supply;
use crate::files::forwarding::feed::{Fetcher, is_worthwhile};
use crate::files::forwarding::port::Port;

/// Opens the port when it is needed.
pub(in crate::files) struct Forwarder {
    number: u16,
    /// The last address of this machine, and the port there unless it could not be opened.
    port: Mutex<Option<(IpAddr, Option<Arc<Port>>)>>,
}

impl Forwarder {
    pub(in crate::files) fn new(number: u16) -> Forwarder {
        Forwarder { number, port: Mutex::default() }
    }

    fn port_at(&self, ip: IpAddr) -> Option<Arc<Port>> {
        let mut port = self.port.lock().unwrap_or_else(PoisonError::into_inner);
        port.take_if(|(earlier, _)| *earlier != ip);
        let (_, port) = port.get_or_insert_with(|| {
            let opened = Port::open(ip, self.number);
            match &opened {
                Ok(port) => log::info!(target: crate::LOG, "forwarding inputs to other workers at {}", port.address),
                Err(error) => log::warn!(target: crate::LOG,
                    "cannot open --forward-port {} at {ip}, so all inputs come from the master: {error}", self.number),
            }
            (ip, opened.ok())
        });
        port.clone()
    }
}

impl Supply {
    /// Does the work of [`mutirao_files::link::Forwarded`] for the store, or for the datasets of a `user`.
    pub(super) fn forward(&self, master: &Peer<'_>, sink: &mut dyn Sink, user: Option<&str>) -> io::Result<()> {
        let Some(forwarder) = &self.shared.forwarder else { return Ok(()) };
        if !self.reports_traffic() || !is_worthwhile(sink)? {
            return Ok(());
        }
        if self.pool.local_ip().is_none() {
            // Any request opens a link, which shows the address.
            master.roots()?;
        }
        let ip = self.pool.local_ip().filter(|ip| !ip.is_loopback());
        let Some(port) = ip.and_then(|ip| forwarder.port_at(ip)) else { return Ok(()) };
        let scope = self.scope;
        let name = format!("{scope:?} {user:?}");
        let user = user.map(str::to_owned);
        let shared = Arc::downgrade(&self.shared);
        let read = move |object, from| {
            let shared = shared.upgrade().ok_or(ErrorKind::NotFound)?;
            match &user {
                Some(user) => shared.datasets.read_arrived(user, object, from),
                None => shared.store.read_arrived(scope, object, from),
            }
        };
        let report = &|request| {
            let about = Request { pass: self.order.pass.clone(), ..request };
            let once = |peer: Peer<'_>| {
                Peer { patience: Duration::ZERO, ..Peer::new(peer.pool, peer.dial, about, &|| Ok(())) }.source()
            };
            self.with_peer(once)
        };
        // A prefetch outlasts its run.
        let is_prefetch = master.about.next;
        let is_stopped = &|| !is_prefetch && self.is_stopped();
        Fetcher { port: &port, cache: &port.cache(name, Box::new(read)), report, is_stopped }.fetch(master, sink)
    }
}
