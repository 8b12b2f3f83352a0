//! Lets a run fetch its inputs from other workers through [forwarding](crate::forwarding), if the worker's owner
//! has enabled it.

use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mutirao_files::link::{LinkRequest, ObjectSink, TransferPeer};

use super::RunFiles;
use crate::forwarding::feed::{Fetcher, is_worthwhile};
use crate::forwarding::port::ForwardPort;

/// Opens the forwarding port on first use.
pub(crate) struct Forwarder {
    port_number: u16,
    /// The most recent local IP address, and the port bound to it, or `None` if binding failed.
    port: Mutex<Option<(IpAddr, Option<Arc<ForwardPort>>)>>,
}

impl Forwarder {
    pub(crate) fn new(port_number: u16) -> Forwarder {
        Forwarder { port_number, port: Mutex::default() }
    }

    fn port_at(&self, ip: IpAddr) -> Option<Arc<ForwardPort>> {
        let mut port = self.port.lock().unwrap_or_else(PoisonError::into_inner);
        port.take_if(|(earlier, _)| *earlier != ip);
        let (_, port) = port.get_or_insert_with(|| {
            let opened = ForwardPort::open(ip, self.port_number);
            match &opened {
                Ok(port) => log::info!(target: crate::LOG, "forwarding inputs to other workers at {}", port.address),
                Err(error) => log::warn!(target: crate::LOG,
                    "cannot open --forward-port {} at {ip}, so all inputs come from the master: {error}", self.port_number),
            }
            (ip, opened.ok())
        });
        port.clone()
    }
}

impl RunFiles {
    /// Fetches objects from other workers instead of the master, if that is enabled and worthwhile. The objects are for
    /// the object store or, if `user` is given, for that user's datasets. Implements
    /// [`mutirao_files::link::ForwardedFetchFn`].
    pub(super) fn forward(
        &self,
        master: &TransferPeer<'_>,
        sink: &mut dyn ObjectSink,
        user: Option<&str>,
    ) -> io::Result<()> {
        let Some(forwarder) = &self.shared.forwarder else { return Ok(()) };
        if !is_worthwhile(sink)? {
            return Ok(());
        }
        if self.pool.local_ip().is_none() {
            // Make any request to open a connection, which reveals the local address.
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
                Some(user) => shared.datasets.read_partial(user, object, from),
                None => shared.store.read_partial(scope, object, from),
            }
        };
        let report = &|request| {
            let template = LinkRequest { token: Some(self.instructions.pass.clone()), ..request };
            let once = |peer: TransferPeer<'_>| {
                TransferPeer {
                    timeout: Duration::ZERO,
                    ..TransferPeer::new(peer.pool, peer.connect, template, &|| Ok(()))
                }
                .source()
            };
            self.with_peer(once)
        };
        // A prefetch continues after the run that started it has ended.
        let is_prefetch = master.template.next;
        let is_stopped = &|| !is_prefetch && self.is_stopped();
        Fetcher { port: &port, cache: &port.cache(name, Box::new(read)), report, is_stopped }.fetch(master, sink)
    }
}
