//! The server through which a worker forwards objects to other workers. It starts with the first large fetch, and
//! listens on the local address that the worker uses to reach its master.
//!
//! Each connection carries one `GET` over TLS, with a certificate generated per process. Each [`ForwardCache`] has its
//! own key, with which the master signs tickets. A ticket grants read access to exactly one list of objects.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Condvar, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use mutirao_auth::{Secret, fingerprint, nonce};
use mutirao_files::link::{
    self, ForwarderInfo, ForwarderReferral, LinkAction, LinkRequest, TransferLink, disconnect_error,
};
use mutirao_files::{Object, ObjectSource, STALL_TIMEOUT};
use mutirao_os::wall_clock;
use mutirao_transport::tls::{TrustStore, client_config};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::{ClientConnection, ServerConfig, ServerConnection, StreamOwned};

use super::{TICKET_KIND, digest_of, locked};
use crate::grants::forbidden;

/// The host name in every worker's certificate. Workers are identified by fingerprint instead.
const TLS_SERVER_NAME: &str = "worker.mutirao.internal";

/// The timeout is short, because a worker behind a firewall never answers. It allows for one lost packet.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1300);

/// The time and bytes that a caller may use before its ticket is checked. The bytes suffice for the longest list of
/// objects.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_REQUEST_BYTES: u64 = 1 << 20;
const MAX_CONNECTIONS: usize = 32;

/// The maximum delay before a growing file is read again, and the backoff after a failed accept.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Opens a possibly incomplete object at a byte offset.
pub(crate) type ReadPartialFn = Box<dyn Fn(Object, u64) -> io::Result<Box<dyn Read>> + Send + Sync>;

/// A cache that other workers can read from: one access scope of the store, or one user's datasets.
pub(crate) struct ForwardCache {
    key: String,
    read: ReadPartialFn,
    /// How many fetches are adding to the cache.
    pub(super) writers: Mutex<usize>,
    pub(super) grown: Condvar,
    /// How many other workers are reading the cache.
    pub(super) readers: AtomicUsize,
}

/// The listener on which a worker forwards objects. Dropping it closes the port.
pub(crate) struct ForwardPort {
    pub(crate) address: SocketAddr,
    fingerprint: String,
    tls: Arc<ServerConfig>,
    caches: Mutex<BTreeMap<String, Arc<ForwardCache>>>,
}

impl ForwardPort {
    /// Starts listening. With port 0, the OS chooses a free port.
    pub(crate) fn open(ip: IpAddr, number: u16) -> io::Result<Arc<ForwardPort>> {
        let listener = TcpListener::bind((ip, number))?;
        let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(io::Error::other)?;
        let params = rcgen::CertificateParams::new([TLS_SERVER_NAME.to_owned()]);
        let signed = params.and_then(|params| params.self_signed(&pair)).map_err(io::Error::other)?;
        let certificate = signed.der();
        let key = PrivatePkcs8KeyDer::from(pair.serialize_der());
        // Clients expect the pinned CA to follow the leaf certificate, so the self-signed certificate appears twice.
        let chain = vec![certificate.clone(); 2];
        let tls = mutirao_transport::tls::server_builder().with_no_client_auth().with_single_cert(chain, key.into());
        let port = Arc::new(ForwardPort {
            address: listener.local_addr()?,
            fingerprint: fingerprint(certificate),
            tls: Arc::new(tls.map_err(io::Error::other)?),
            caches: Mutex::default(),
        });
        let weak = Arc::downgrade(&port);
        thread::Builder::new().name("forward".into()).spawn(move || accept(&listener, &weak))?;
        Ok(port)
    }

    /// Returns the cache with this name, creating it with `read` if it does not exist.
    pub(crate) fn cache(&self, name: String, read: ReadPartialFn) -> Arc<ForwardCache> {
        let new = || {
            let key = nonce() + &nonce();
            Arc::new(ForwardCache {
                key,
                read,
                writers: Mutex::new(0),
                grown: Condvar::new(),
                readers: AtomicUsize::new(0),
            })
        };
        Arc::clone(locked(&self.caches).entry(name).or_insert_with(new))
    }

    pub(super) fn forwarder_info(&self, cache: &ForwardCache) -> ForwarderInfo {
        let clock = wall_clock().as_secs();
        ForwarderInfo { address: self.address, fingerprint: self.fingerprint.clone(), key: cache.key.clone(), clock }
    }

    fn serve(&self, socket: TcpStream) -> io::Result<()> {
        let is_remote = configure_socket(&socket)?;
        let socket = LimitedSocket { socket: socket.take(MAX_REQUEST_BYTES), until: Instant::now() + REQUEST_TIMEOUT };
        let tls = ServerConnection::new(Arc::clone(&self.tls)).map_err(io::Error::other)?;
        let mut link = TransferLink::new(Box::new(StreamOwned::new(tls, socket)));
        link.is_remote = is_remote;
        link.is_unbuffered = true;
        let request = link.read_request()?;
        if link.next_object()?.is_some() {
            return Err(ErrorKind::InvalidInput.into());
        }
        let Some(cache) = self.admit(&request) else {
            return link.answer(Err(forbidden("this port only serves downloads that the master has authorized")));
        };
        cache.readers.fetch_add(1, SeqCst);
        let sent = link.answer_with_objects(&request.objects, &mut &*cache);
        cache.readers.fetch_sub(1, SeqCst);
        sent
    }

    fn admit(&self, request: &LinkRequest) -> Option<Arc<ForwardCache>> {
        if request.action != LinkAction::Get {
            return None;
        }
        let ticket = request.ticket.as_ref()?;
        let digest = digest_of(request.received.iter().copied().chain(request.objects.iter().map(|part| part.0)));
        let admits = |key: Secret| key.ticket_allows(ticket, TICKET_KIND, &digest, false, wall_clock().as_secs());
        locked(&self.caches).values().find(|cache| Secret::new(&cache.key).is_ok_and(admits)).cloned()
    }
}

impl Drop for ForwardPort {
    fn drop(&mut self) {
        // This wakes the thread that owns the listener.
        let _: io::Result<TcpStream> = TcpStream::connect_timeout(&self.address, POLL_INTERVAL);
    }
}

fn accept(listener: &TcpListener, port: &Weak<ForwardPort>) {
    let connections = Arc::new(());
    for socket in listener.incoming() {
        let Some(port) = port.upgrade() else { return };
        match socket {
            Err(_) => thread::sleep(POLL_INTERVAL),
            Ok(_) if Arc::strong_count(&connections) > MAX_CONNECTIONS => {}
            Ok(socket) => {
                let permit = Arc::clone(&connections);
                // Errors can be ignored, because the master then assigns the downloading worker another source.
                let _: io::Result<_> = thread::Builder::new().name("forward".into()).spawn(move || {
                    let _permit = permit;
                    port.serve(socket)
                });
            }
        }
    }
}

/// Sets the socket options, and returns whether the peer is on another machine.
fn configure_socket(socket: &TcpStream) -> io::Result<bool> {
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(STALL_TIMEOUT))?;
    socket.set_write_timeout(Some(STALL_TIMEOUT))?;
    Ok(link::configure_socket(&socket.into()))
}

/// Connects to the port of another worker. Shutting down the returned socket interrupts the link.
pub(super) fn connect(to: &ForwarderReferral) -> io::Result<(TransferLink, TcpStream)> {
    let socket = TcpStream::connect_timeout(&to.address, CONNECT_TIMEOUT)?;
    configure_socket(&socket)?;
    let name = TLS_SERVER_NAME.try_into().expect("the constant is a host name");
    let tls = ClientConnection::new(client_config(TrustStore::pinned(&to.fingerprint), None), name);
    Ok((TransferLink::new(Box::new(StreamOwned::new(tls.map_err(io::Error::other)?, socket.try_clone()?))), socket))
}

/// A socket with a total byte limit and an overall deadline for reads.
struct LimitedSocket {
    socket: io::Take<TcpStream>,
    until: Instant,
}

impl Read for LimitedSocket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = self.until.checked_duration_since(Instant::now()).ok_or(ErrorKind::TimedOut)?;
        self.socket.get_ref().set_read_timeout(Some(left))?;
        self.socket.read(buffer)
    }
}

impl Write for LimitedSocket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.socket.get_mut().write(bytes)
    }

    fn write_vectored(&mut self, pieces: &[io::IoSlice<'_>]) -> io::Result<usize> {
        self.socket.get_mut().write_vectored(pieces)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl ObjectSource for &ForwardCache {
    fn read(&mut self, object: Object, from: u64) -> io::Result<Box<dyn Read + '_>> {
        Ok(Box::new(GrowingReader { cache: self, object, position: from, file: Box::new(io::empty()) }))
    }
}

/// Reads an object that this worker may still be downloading. If reading fails, the connection is closed, and the
/// receiving worker keeps the bytes that it already has.
struct GrowingReader<'a> {
    cache: &'a ForwardCache,
    object: Object,
    position: u64,
    file: Box<dyn Read>,
}

impl Read for GrowingReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let until = Instant::now() + STALL_TIMEOUT;
        let mut count = self.file.read(buffer).unwrap_or(0);
        while count == 0 {
            let may_grow = *locked(&self.cache.writers) > 0 && Instant::now() < until;
            // Reopen the file, because an encrypted file shows only the content that it had when it was opened.
            if let Ok(file) = (self.cache.read)(self.object, self.position) {
                self.file = file;
                count = self.file.read(buffer).unwrap_or(0);
            }
            match count {
                0 if may_grow => drop(self.cache.grown.wait_timeout(locked(&self.cache.writers), POLL_INTERVAL)),
                0 => return Err(disconnect_error("the requested file is not in this worker's cache")),
                _ => {}
            }
        }
        self.position += count as u64;
        Ok(count)
    }
}
