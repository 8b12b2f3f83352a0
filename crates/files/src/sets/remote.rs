//! Lists, uploads and downloads the files of one folder on a master. Everything blocks.
//!
//! A transfer that is cut continues where it was. It fails when the master refuses it, or after [`AWAY`] without
//! progress.

use std::cell::{Cell, RefCell};
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Seek, SeekFrom, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, TryRecvError, never};
use mutirao_http_framing::Length;
use mutirao_transport::Certificates;
use mutirao_transport::blocking::Stream;
use mutirao_transport::blocking::http::{self, Head};
use mutirao_wire::Address;
use mutirao_wire::cause::Cause;
use mutirao_wire::files::{EXECUTABLES, Listing, is_file_name};
use mutirao_wire::sentences;
use mutirao_wire::text::printable;
use mutirao_wire::time::Backoff;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use super::{Holding, Unpacker};
use crate::store::Intake;
use crate::{AWAY, BUFFER, STALLED, Tree, pass_on, stopped};

/// More than the longest listing.
const MAX_JSON_BYTES: u64 = 1 << 20;

type Link = BufReader<Stream>;

/// A folder on a master.
#[derive(Clone)]
pub struct Remote {
    address: RefCell<Address>,
    /// After a failed request: names a master that is there and has the folder. Without it, the master never changes.
    pub relocate: Option<Arc<dyn Fn() -> Option<Address> + Send + Sync>>,
    certificates: Option<Certificates>,
    path: String,
    /// Makes the header fields with the credentials, anew for each request because tokens expire.
    fields: Arc<dyn Fn() -> String + Send + Sync>,
    /// Whether the master is known to exist. If not, its address is probably wrong, and nothing is repeated.
    pub is_known: Cell<bool>,
    /// The time limit for a connection.
    pub patience: Duration,
    /// Transfers end when the sender is dropped.
    pub stop: Receiver<()>,
    /// Gets the position in the current file.
    pub progress: Arc<dyn Fn(u64) + Send + Sync>,
    /// The furthest such position.
    reached: Cell<u64>,
}

/// Why a request has failed.
enum Fault {
    Cut(io::Error),
    Busy,
    /// Repeating it does not help.
    Final(io::Error),
}

impl From<io::Error> for Fault {
    fn from(error: io::Error) -> Fault {
        // These are the errors of TLS.
        if error.kind() == ErrorKind::InvalidData { Fault::Final(error) } else { Fault::Cut(error) }
    }
}

impl Remote {
    /// `path` is `/files/SET` or `/results/JOB`. Each line of `fields` ends with CR LF.
    pub fn new(
        address: Address,
        certificates: Option<Certificates>,
        path: String,
        fields: impl Fn() -> String + Send + Sync + 'static,
    ) -> Remote {
        let fields = Arc::new(fields);
        let progress = Arc::new(drop::<u64>);
        let (is_known, reached) = Default::default();
        let address = RefCell::new(address);
        Remote {
            address,
            relocate: None,
            certificates,
            path,
            fields,
            is_known,
            patience: STALLED,
            stop: never(),
            progress,
            reached,
        }
    }

    /// The inputs of a set, as a node reaches them.
    pub fn of_node(address: Address, tls: Option<Certificates>, set: &str, ticket: Option<String>) -> Remote {
        let field = ticket.map(|ticket| format!("File-Ticket: {ticket}\r\n")).unwrap_or_default();
        Remote::new(address, tls, format!("/files/{set}"), move || field.clone())
    }

    /// Another folder of the same set.
    pub fn in_folder(&self, folder: &str) -> Remote {
        let others = Arc::clone(&self.fields);
        let field = format!("File-Folder: {folder}\r\n");
        Remote { fields: Arc::new(move || others() + &field), ..self.clone() }
    }

    /// The content of the folder. All names are safe to use in a directory.
    pub fn list(&self) -> io::Result<Listing> {
        self.persist("the list of files", || self.list_once())
    }

    fn list_once(&self) -> Result<Listing, Fault> {
        let mut link = self.request("GET", "", "")?;
        let length = self.response(&mut link, 200)?;
        let listing = serde_json::from_slice::<Listing>(&body(&mut link, length)?).ok();
        let mut listing = listing.filter(|it| it.files.keys().all(|name| is_file_name(name))).ok_or_else(strange)?;
        listing.files.extend(listing.executables.take().map(|bytes| (EXECUTABLES.to_owned(), bytes)));
        Ok(listing)
    }

    /// Uploads a file, and returns when it is durable. `resumes`: what the master has under this name is from this
    /// file.
    pub fn upload(&self, name: &str, file: &mut (impl Read + Seek), mut resumes: bool) -> io::Result<()> {
        let total = file.seek(SeekFrom::End(0))?;
        self.persist(name, || {
            let has = if resumes { self.list_once()? } else { Listing::default() };
            if has.files.get(name) == Some(&total) && !has.partial.contains_key(name) {
                return Ok(());
            }
            // A range cannot be empty, so the last byte may be sent again.
            let from = has.partial.get(name).map_or(0, |bytes| total.saturating_sub(1).min(*bytes));
            let mut fields = format!("Expect: 100-continue\r\nContent-Length: {}\r\n", total - from);
            if from > 0 {
                fields += &format!("Content-Range: bytes {from}-{}/{total}\r\n", total - 1);
            }
            let mut link = self.request("PUT", name, &fields)?;
            self.response(&mut link, 100)?;
            resumes = true;
            let mut at = file.seek(SeekFrom::Start(from)).map_err(Fault::Final)?;
            let send = |piece: &[u8]| {
                link.get_mut().write_all(piece)?;
                self.advance(&mut at, piece)
            };
            pass_on(file.by_ref().take(total - from), send).map_err(Fault::Final)??;
            link.get_mut().flush()?;
            self.response(&mut link, 200).map(drop)
        })
    }

    /// Uploads what the master lacks of a file with so many bytes. `has`: a listing of the folder, whose file of this
    /// name, if there is one, is from this file.
    pub fn upload_missing(
        &self,
        has: &Listing,
        name: &str,
        bytes: u64,
        file: &mut (impl Read + Seek),
    ) -> io::Result<()> {
        let is_begun = has.partial.contains_key(name);
        if !is_begun && has.files.get(name) == Some(&bytes) { Ok(()) } else { self.upload(name, file, is_begun) }
    }

    /// Makes the master keep this set for 24 hours even if no job uses it, or ends that.
    pub fn hold(&self, holds: bool) -> io::Result<()> {
        let remote = Remote { path: format!("{}?hold={holds}", self.path), ..self.clone() };
        remote.persist("the hold on the files", || {
            let mut link = remote.request("POST", "", "Content-Length: 0\r\n")?;
            remote.response(&mut link, 200).map(drop)
        })
    }

    /// Waits for some time. Fails if the transfers are stopped.
    pub fn pause(&self, time: Duration) -> io::Result<()> {
        if self.stop.recv_timeout(time) == Err(RecvTimeoutError::Disconnected) { Err(stopped()) } else { Ok(()) }
    }

    /// Writes a file to `out`, from byte `at` on, which must be 0 or inside the file.
    pub fn download(&self, name: &str, mut at: u64, out: &mut dyn Write) -> io::Result<()> {
        self.persist(name, || {
            let (range, status) = if at > 0 { (format!("Range: bytes={at}-\r\n"), 206) } else { (String::new(), 200) };
            let mut link = self.request("GET", name, &range)?;
            let length = self.response(&mut link, status)?;
            pass_on(link.take(length), |piece| {
                out.write_all(piece).map_err(Fault::Final)?;
                self.advance(&mut at, piece)
            })?
        })
    }

    /// Lets `read` read a file from byte `from` on, while it is downloaded.
    pub fn read<T>(
        &self,
        name: &str,
        from: u64,
        read: impl FnOnce(&mut dyn BufRead) -> io::Result<T>,
    ) -> io::Result<T> {
        let (reader, mut writer) = io::pipe()?;
        let remote = self.clone();
        std::thread::scope(|scope| {
            let download = move || remote.download(name, from, &mut writer);
            let downloading = std::thread::Builder::new().spawn_scoped(scope, download)?;
            let read = read(&mut BufReader::with_capacity(BUFFER, reader));
            // When one side fails, the other one does too. The cause is reported.
            match downloading.join().expect("downloading does not panic") {
                Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error),
                _ => read,
            }
        })
    }

    /// Downloads all files of a listing into a store, and returns their tree.
    pub fn import(&self, listing: &Listing, holding: Holding, intake: &mut Intake<'_>) -> io::Result<Tree> {
        let mut unpacker = Unpacker::new(holding);
        for (name, size) in Unpacker::in_order(listing) {
            self.read(&name, 0, |bytes| unpacker.add(&name, size, bytes, &mut |size, bytes| intake.add(size, bytes)))?;
        }
        Ok(unpacker.tree)
    }

    /// Writes a response of unknown length to `out`, and returns its size. It cannot be resumed.
    pub fn stream(&self, what: &str, out: &mut dyn Write) -> io::Result<u64> {
        let mut link = self.persist(what, || {
            let mut link = self.request("GET", "", "")?;
            match Head::read(&mut link)? {
                Ok(Head { status: 200, length: None, .. }) => Ok(link),
                Ok(Head { status: 404, .. }) => Err(Fault::Final(io::Error::other("it is of an older version"))),
                Ok(Head { status, length: Some(Length::Fixed(length)), .. }) => Err(refusal(&mut link, status, length)),
                _ => Err(strange()),
            }
        })?;
        io::copy(&mut link, out)
    }

    fn advance(&self, at: &mut u64, piece: &[u8]) -> Result<(), Fault> {
        *at += piece.len() as u64;
        self.reached.set(self.reached.get().max(*at));
        (self.progress)(*at);
        if self.stop.try_recv() == Err(TryRecvError::Disconnected) { Err(Fault::Final(stopped())) } else { Ok(()) }
    }

    /// Repeats `request` until it succeeds or is given up. The error names `what` and the master.
    fn persist<T>(&self, what: &str, mut request: impl FnMut() -> Result<T, Fault>) -> io::Result<T> {
        let mut since = Instant::now();
        let mut pauses = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));
        self.reached.set(0);
        let mut is_first = true;
        let error = loop {
            let before = self.reached.get();
            let is_there = std::mem::take(&mut is_first) || self.find_master();
            let outcome = if is_there { request() } else { Err(Fault::Cut(io::Error::other("it does not answer"))) };
            match outcome {
                Ok(done) => return Ok(done),
                Err(Fault::Busy) => since = Instant::now(),
                Err(Fault::Cut(_)) if self.reached.get() > before => since = Instant::now(),
                Err(Fault::Cut(_)) if self.is_known.get() && since.elapsed() < AWAY => {}
                Err(Fault::Cut(error) | Fault::Final(error)) => break error,
            }
            if let Err(error) = self.pause(pauses.fail()) {
                break error;
            }
        };
        Err(io::Error::new(error.kind(), format!("cannot transfer {what} (master {}): {error}", self.address.borrow())))
    }

    /// Returns whether there is a master that may be asked.
    fn find_master(&self) -> bool {
        let Some(relocate) = &self.relocate else { return true };
        relocate().map(|address| self.address.replace(address)).is_some()
    }

    /// Connects, and sends the head of a request for this file, or for the folder if `name` is empty.
    fn request(&self, method: &str, name: &str, fields: &str) -> io::Result<Link> {
        let address = self.address.borrow().clone();
        let (mut stream, host) = super::connect(&address, self.certificates.as_ref(), self.patience)?;
        let target = format!("{}/{}", self.path, utf8_percent_encode(name, NON_ALPHANUMERIC));
        let target = target.trim_end_matches('/');
        stream.write_all(http::request(method, target, host, &((self.fields)() + fields)).as_bytes())?;
        stream.flush()?;
        Ok(BufReader::new(stream))
    }

    /// Reads the head of a response with the expected status, and returns the length of its body.
    fn response(&self, link: &mut Link, expected: u16) -> Result<u64, Fault> {
        let head = if expected == 100 { Head::read_or_continue(link) } else { Head::read(link) };
        let Ok(Head { status, length: Some(Length::Fixed(length)), .. }) = head? else {
            return Err(strange());
        };
        self.is_known.set(true);
        if status == expected { Ok(length) } else { Err(refusal(link, status, length)) }
    }
}

/// Reads the body of a response that reports an error.
fn refusal(link: &mut Link, status: u16, length: u64) -> Fault {
    let error: Value = match body(link, length) {
        Ok(body) => serde_json::from_slice(&body).unwrap_or_default(),
        Err(error) => return error.into(),
    };
    let Some(detail) = error["detail"].as_str().map(printable) else { return strange() };
    let cause = sentences::of_transfer(error["cause"].as_str(), &detail);
    match status {
        503 => Fault::Busy,
        404 => Fault::Final(io::Error::new(ErrorKind::NotFound, detail)),
        408 => Fault::Cut(io::Error::other(detail)),
        507 if cause == Cause::DiskFull => Fault::Final(io::Error::new(ErrorKind::StorageFull, detail)),
        413 => Fault::Final(io::Error::new(ErrorKind::FileTooLarge, detail)),
        _ => Fault::Final(io::Error::other(detail)),
    }
}

fn body(link: &mut Link, length: u64) -> io::Result<Vec<u8>> {
    let mut body = vec![0; length.min(MAX_JSON_BYTES) as usize];
    link.read_exact(&mut body).map(|()| body)
}

fn strange() -> Fault {
    Fault::Final(io::Error::other("its answer is not that of a master that stores files"))
}
