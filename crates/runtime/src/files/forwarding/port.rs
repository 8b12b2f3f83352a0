//! The port on which a worker forwards objects. It is opened with the first large fetch, on the address from which the
//! worker reaches its master.
//!
//! A connection has TLS with a certificate that lasts as long as the process, and carries one `GET`. Each [`Cache`] has
//! its own key, and a ticket that the master has signed with it allows reading exactly one list of objects.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Condvar, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use mutirao_auth::{Secret, fingerprint, nonce};
use mutirao_files::link::{self, Action, Holder, Link, Referral, Request, cut};
use mutirao_files::{Object, STALLED, Source};
use mutirao_os::wall_clock;
use mutirao_sorted::SortedMap;
use mutirao_transport::tls::{Trust, client_config};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::{ClientConnection, ServerConfig, ServerConnection, StreamOwned};

use super::{TICKET_KIND, digest_of, locked};
use crate::files::grants::forbidden;

/// The name in every certificate. Only the fingerprint tells them apart.
const NAME: &str = "worker.mutirao.internal";

/// Behind a firewall nothing answers. This allows for one lost packet.
const CONNECT_WITHIN: Duration = Duration::from_millis(1300);

/// What a caller may use before its ticket is checked. The bytes have room for the longest list of objects.
const REQUEST_WITHIN: Duration = Duration::from_secs(10);
const MAX_REQUEST_BYTES: u64 = 1 << 20;
const MAX_CONNECTIONS: usize = 32;

/// The longest wait before a growing file is read again, and the pause after a failure to accept.
const PAUSE: Duration = Duration::from_millis(50);

/// Opens a possibly incomplete object at a byte offset.
pub(in crate::files) type ReadArrived = Box<dyn Fn(Object, u64) -> io::Result<Box<dyn Read>> + Send + Sync>;

/// One scope of the store, or the datasets of one user.
pub(in crate::files) struct Cache {
    key: String,
    read: ReadArrived,
    /// How many fetches are adding to it.
    pub(super) filling: Mutex<usize>,
    pub(super) grown: Condvar,
    /// How many other workers are reading it.
    pub(super) readers: AtomicUsize,
}

/// See the module. Dropping it closes the port.
pub(in crate::files) struct Port {
    pub(in crate::files) address: SocketAddr,
    fingerprint: String,
    tls: Arc<ServerConfig>,
    caches: Mutex<SortedMap<String, Arc<Cache>>>,
}

impl Port {
    /// Listens at this address. With the number 0, the system chooses the port.
    pub(in crate::files) fn open(ip: IpAddr, number: u16) -> io::Result<Arc<Port>> {
        let listener = TcpListener::bind((ip, number))?;
        let identity = rcgen::generate_simple_self_signed([NAME.to_owned()]).map_err(io::Error::other)?;
        let certificate = identity.cert.der();
        let key = PrivatePkcs8KeyDer::from(identity.signing_key.serialize_der());
        // The caller looks for a pinned authority after the certificate, and this one is its own authority.
        let chain = vec![certificate.clone(); 2];
        let tls = ServerConfig::builder_with_provider(rustls::crypto::ring::default_provider().into())
            .with_safe_default_protocol_versions()
            .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key.into()));
        let port = Arc::new(Port {
            address: listener.local_addr()?,
            fingerprint: fingerprint(certificate),
            tls: Arc::new(tls.map_err(io::Error::other)?),
            caches: Mutex::default(),
        });
        let weak = Arc::downgrade(&port);
        thread::Builder::new().name("forward".into()).spawn(move || accept(&listener, &weak))?;
        Ok(port)
    }

    /// The cache with this name. `read` is used only if it is new.
    pub(in crate::files) fn cache(&self, name: String, read: ReadArrived) -> Arc<Cache> {
        let new = || {
            let key = nonce() + &nonce();
            Arc::new(Cache { key, read, filling: Mutex::new(0), grown: Condvar::new(), readers: AtomicUsize::new(0) })
        };
        Arc::clone(locked(&self.caches).entry(name).or_insert_with(new))
    }

    pub(super) fn holder(&self, cache: &Cache) -> Holder {
        let clock = wall_clock().as_secs();
        Holder { address: self.address, fingerprint: self.fingerprint.clone(), key: cache.key.clone(), clock }
    }

    fn serve(&self, socket: TcpStream) -> io::Result<()> {
        let is_remote = prepare(&socket)?;
        let socket = Limited { socket: socket.take(MAX_REQUEST_BYTES), until: Instant::now() + REQUEST_WITHIN };
        let tls = ServerConnection::new(Arc::clone(&self.tls)).map_err(io::Error::other)?;
        let mut link = Link::new(Box::new(StreamOwned::new(tls, socket)));
        link.is_remote = is_remote;
        link.is_unbuffered = true;
        let request = link.read_request()?;
        if link.next_object()?.is_some() {
            return Err(ErrorKind::InvalidInput.into());
        }
        let Some(cache) = self.admit(&request) else {
            return link.answer(Err(forbidden("expected GET with a valid ticket for these objects")));
        };
        cache.readers.fetch_add(1, SeqCst);
        let sent = link.answer_with(&request.objects, &mut &*cache);
        cache.readers.fetch_sub(1, SeqCst);
        sent
    }

    fn admit(&self, request: &Request) -> Option<Arc<Cache>> {
        if request.action != Action::Get {
            return None;
        }
        let ticket = request.ticket.as_ref()?;
        let digest = digest_of(request.received.iter().copied().chain(request.objects.iter().map(|part| part.0)));
        let admits = |key: Secret| key.admits(ticket, TICKET_KIND, &digest, false, wall_clock().as_secs());
        locked(&self.caches).values().find(|cache| Secret::new(&cache.key).is_ok_and(admits)).cloned()
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        // This wakes the thread that owns the listener.
        let _: io::Result<TcpStream> = TcpStream::connect_timeout(&self.address, PAUSE);
    }
}

fn accept(listener: &TcpListener, port: &Weak<Port>) {
    let connections = Arc::new(());
    for socket in listener.incoming() {
        let Some(port) = port.upgrade() else { return };
        match socket {
            Err(_) => thread::sleep(PAUSE),
            Ok(_) if Arc::strong_count(&connections) > MAX_CONNECTIONS => {}
            Ok(socket) => {
                let place = Arc::clone(&connections);
                // After any failure, the caller gets another source.
                let _: io::Result<_> = thread::Builder::new().name("forward".into()).spawn(move || {
                    let _place = place;
                    port.serve(socket)
                });
            }
        }
    }
}

/// Returns whether the socket leads to another machine.
fn prepare(socket: &TcpStream) -> io::Result<bool> {
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(STALLED))?;
    socket.set_write_timeout(Some(STALLED))?;
    Ok(link::prepare(&socket.into()))
}

/// Connects to the port of another worker. Shutting down the returned socket interrupts the link.
pub(super) fn connect(to: &Referral) -> io::Result<(Link, TcpStream)> {
    let socket = TcpStream::connect_timeout(&to.address, CONNECT_WITHIN)?;
    prepare(&socket)?;
    let name = NAME.try_into().expect("the constant is a host name");
    let tls = ClientConnection::new(client_config(Trust::pinned(&to.fingerprint), None), name);
    Ok((Link::new(Box::new(StreamOwned::new(tls.map_err(io::Error::other)?, socket.try_clone()?))), socket))
}

/// A socket with limits on the bytes and the time for all reads together.
struct Limited {
    socket: io::Take<TcpStream>,
    until: Instant,
}

impl Read for Limited {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = self.until.checked_duration_since(Instant::now()).ok_or(ErrorKind::TimedOut)?;
        self.socket.get_ref().set_read_timeout(Some(left))?;
        self.socket.read(buffer)
    }
}

impl Write for Limited {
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

impl Source for &Cache {
    fn read(&mut self, object: Object, from: u64) -> io::Result<Box<dyn Read + '_>> {
        Ok(Box::new(Growing { cache: self, object, position: from, file: Box::new(io::empty()) }))
    }
}

/// Reads an object that may still be arriving. A failure cuts the link, so the receiver keeps what it has.
struct Growing<'a> {
    cache: &'a Cache,
    object: Object,
    position: u64,
    file: Box<dyn Read>,
}

impl Read for Growing<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let until = Instant::now() + STALLED;
        let mut count = self.file.read(buffer).unwrap_or(0);
        while count == 0 {
            let may_grow = *locked(&self.cache.filling) > 0 && Instant::now() < until;
            // A sealed file shows only what it had when it was opened.
            if let Ok(file) = (self.cache.read)(self.object, self.position) {
                self.file = file;
                count = self.file.read(buffer).unwrap_or(0);
            }
            match count {
                0 if may_grow => drop(self.cache.grown.wait_timeout(locked(&self.cache.filling), PAUSE)),
                0 => return Err(cut("the object is not in the cache")),
                _ => {}
            }
        }
        self.position += count as u64;
        Ok(count)
    }
}
