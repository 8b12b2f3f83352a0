//! The lines of JSON that begin the requests and answers on a link. Unknown fields are ignored.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;

use mutirao_wire::cause::Cause;
use mutirao_wire::sentences;
use mutirao_wire::terminal::Variables;
use mutirao_wire::text::printable;
use serde::{Deserialize, Serialize};

use crate::Object;
use crate::live::Look;
use crate::store::Folder;

/// An object, and the first of its bytes that is wanted.
pub type Part = (Object, u64);

/// The number of bytes that are wanted of these parts.
pub fn bytes_of(parts: &[Part]) -> u64 {
    parts.iter().map(|(object, from)| object.size.saturating_sub(*from)).fold(0, u64::saturating_add)
}

/// What a request asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum Action {
    /// The roots of the inputs of an attempt, or of the outputs of a job.
    #[default]
    Roots,
    /// Objects below these roots.
    Get,
    /// To store the objects that follow, and to record folders once nothing of them is missing.
    Put,
    /// Whether an attempt may start whose worker has reported that it waits for inputs.
    Start,
    /// To make a set from the inputs of a job and newer ones.
    Amend,
    /// To store inherited environment variables or, with a pass, to get those of the attempt.
    Variables,
    /// The files of a running job. With a pass: to keep this link, on which the worker then answers such requests.
    Look,
    /// Whether to fetch some objects from another worker.
    Source,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The first line of a request.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE", default)]
pub struct Request {
    pub action: Action,
    /// From the order of an attempt. The request is about its inputs or its outputs.
    #[serde(skip_serializing_if = "is_default")]
    pub pass: Option<String>,
    /// With a pass: it is about the inputs of the job that the worker will probably get next.
    #[serde(skip_serializing_if = "is_default")]
    pub next: bool,
    /// Without a pass: the job whose outputs are wanted.
    #[serde(skip_serializing_if = "is_default")]
    pub job_id: Option<String>,
    /// With `JOB_ID`: asks whether the job had an input with this last part of the path.
    #[serde(skip_serializing_if = "is_default")]
    pub input: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub objects: Vec<Part>,
    /// The last copy of the first object was wrong, so the sender should check its own.
    #[serde(skip_serializing_if = "is_default")]
    pub verify: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub folders: Vec<Folder>,
    /// A set to keep for 24 hours although no job names it.
    #[serde(skip_serializing_if = "is_default")]
    pub hold: Option<String>,
    /// The ticket of a master that copies folders to another one, or that of a [`Referral`].
    #[serde(skip_serializing_if = "is_default")]
    pub ticket: Option<String>,
    /// With `PUT` and a pass: it is about checkpoints, and says whether the attempt may save any from now on.
    #[serde(skip_serializing_if = "is_default")]
    pub saving: Option<bool>,
    /// With `SAVING`: the folder is the checkpoint with this number.
    #[serde(skip_serializing_if = "is_default")]
    pub checkpoint: Option<u32>,
    /// With `SAVING`: why a checkpoint was not saved.
    #[serde(skip_serializing_if = "is_default")]
    pub unsaved: Option<String>,
    /// With `AMEND`.
    #[serde(skip_serializing_if = "is_default")]
    pub amendment: Option<Amendment>,
    /// With `VARIABLES` and without a pass: a new set, and what it stores.
    #[serde(skip_serializing_if = "is_default")]
    pub variables: Option<(String, Variables)>,
    /// With `LOOK`.
    #[serde(skip_serializing_if = "is_default")]
    pub look: Look,
    /// With `JOB_ID`: it is about the inputs of the job.
    #[serde(skip_serializing_if = "is_default")]
    pub inputs: bool,
    /// With `PUT`: the attempt was stopped, and this says whether it still has files to send. With `ROOTS`: wait for them.
    #[serde(skip_serializing_if = "is_default")]
    pub stopped: Option<bool>,
    /// With `GET` and `PUT`: the bytes of its objects, so that a lender knows a large transfer in advance.
    #[serde(skip_serializing_if = "is_default")]
    pub bytes: u64,
    /// With `SOURCE`: how other workers get the objects from the one that asks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub holder: Option<Holder>,
    /// With `SOURCE` and `GET`: the number of a fetch that has got a [`Route`].
    #[serde(skip_serializing_if = "is_default")]
    pub fetch: Option<u64>,
    /// With `SOURCE` and `FETCH`. `BYTES` then counts those that have arrived.
    #[serde(skip_serializing_if = "is_default")]
    pub state: FetchState,
    /// With `GET` at a worker: the objects of the ticket that come before `OBJECTS`.
    #[serde(skip_serializing_if = "is_default")]
    pub received: Vec<Object>,
    /// Whether the sender can decode compressed objects. The link writes it.
    #[serde(skip_serializing)]
    pub zstd: bool,
}

/// What a worker that forwards objects tells its master.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub struct Holder {
    pub address: SocketAddr,
    /// The fingerprint of the worker's certificate, which receivers pin.
    pub fingerprint: String,
    /// Signs the tickets for the cache that gets these objects. Only the master learns it.
    pub key: String,
    /// Its clock in seconds, by which tickets expire.
    pub clock: u64,
}

/// What a worker reports about a fetch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum FetchState {
    #[default]
    Receiving,
    /// It needs another source.
    SourceFailed,
    Complete,
    /// It has ended because an object did not have its hash.
    Damaged,
    /// It has ended for another reason.
    Stopped,
}

/// The answer to `SOURCE`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE", default)]
pub struct Route {
    /// The number of the fetch.
    pub fetch: u64,
    /// The ascending positions of the requested objects that are left for another fetch.
    pub skipped: Vec<usize>,
    /// `None` stands for the master.
    pub source: Option<Referral>,
}

/// The way to a worker that has some objects or is receiving them.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub struct Referral {
    pub address: SocketAddr,
    /// The fingerprint of that worker's certificate. The receiver rejects any other certificate.
    pub fingerprint: String,
    pub ticket: String,
}

/// Which inputs of a job are replaced by what.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub struct Amendment {
    /// The set with the newer inputs.
    pub from: String,
    /// The files and directories of that set that the job gets, escaped as in a listing.
    pub paths: Vec<String>,
    /// Whether the set is for a new job that takes the place of this one, and inherits its checkpoint.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub for_heir: bool,
}

/// The first line of an answer.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE", default)]
pub struct Answer {
    /// A word of [`ERRORS`].
    #[serde(skip_serializing_if = "is_default")]
    pub error: Option<String>,
    /// The code of a [`Cause`], if the error has one.
    #[serde(skip_serializing_if = "is_default")]
    pub cause: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub detail: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub roots: Vec<Object>,
    /// The root of what the job gets from its predecessors.
    #[serde(skip_serializing_if = "is_default")]
    pub after: Option<Object>,
    /// The root of the newest checkpoint of the job.
    #[serde(skip_serializing_if = "is_default")]
    pub checkpoint: Option<Object>,
    /// A newer checkpoint may be on its way, so ask again.
    #[serde(skip_serializing_if = "is_default")]
    pub wait: bool,
    /// The outputs are plain files, which only `/results` serves.
    #[serde(skip_serializing_if = "is_default")]
    pub plain: bool,
    /// The answer to `INPUT`.
    #[serde(skip_serializing_if = "is_default")]
    pub is_input: bool,
    /// After `AMEND`: the name of the new set.
    #[serde(skip_serializing_if = "is_default")]
    pub set: String,
    /// After `AMEND`: the paths in the new set that have replaced nothing.
    #[serde(skip_serializing_if = "is_default")]
    pub added: Vec<String>,
    /// After `PUT`: what to send next. Without any, the folders are stored.
    #[serde(skip_serializing_if = "is_default")]
    pub missing: Vec<Part>,
    /// After `VARIABLES` with a pass.
    #[serde(skip_serializing_if = "is_default")]
    pub variables: Variables,
    /// The answer to `LOOK` lists escaped paths here. Regular files also have their size in bytes.
    #[serde(skip_serializing_if = "is_default")]
    pub files: Vec<(String, Option<u64>)>,
    /// After `LOOK` with a path: a part of the file. It follows the line as an object.
    #[serde(skip)]
    pub data: Vec<u8>,
    /// With that part: the size of the whole file in bytes.
    #[serde(skip_serializing_if = "is_default")]
    pub size: u64,
    /// After `INPUTS`: whether these are the inputs that the job ran with. Earlier releases leave it out, and send outputs.
    #[serde(skip_serializing_if = "is_default")]
    pub is_exact: Option<bool>,
    /// After `ROOTS` with `NEXT`: the inputs of that job that are datasets, escaped as in a listing.
    #[serde(skip_serializing_if = "is_default")]
    pub datasets: Option<Vec<String>>,
    /// After `SOURCE`.
    #[serde(skip_serializing_if = "is_default")]
    pub route: Option<Route>,
    /// As in a request.
    #[serde(skip_serializing)]
    pub zstd: bool,
}

/// The errors on the wire. Any other kind is `FAILED`.
const ERRORS: [(&str, ErrorKind); 8] = [
    ("BUSY", ErrorKind::ResourceBusy),
    ("FULL", ErrorKind::StorageFull),
    ("TOO_LARGE", ErrorKind::FileTooLarge),
    ("REFUSED", ErrorKind::InvalidInput),
    ("FORBIDDEN", ErrorKind::PermissionDenied),
    ("NOT_FOUND", ErrorKind::NotFound),
    ("DAMAGED", ErrorKind::InvalidData),
    ("FAILED", ErrorKind::Other),
];

/// The refusal of inputs for a set that has plain files.
#[derive(Debug, thiserror::Error)]
#[error("the set has plain files already")]
pub struct HasPlainInputs;

impl HasPlainInputs {
    /// This refusal as an error.
    pub fn error() -> io::Error {
        io::Error::new(ErrorKind::InvalidInput, HasPlainInputs)
    }

    /// Whether an error is this refusal.
    pub fn is(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|inner| inner.is::<HasPlainInputs>())
    }
}

impl Answer {
    /// The answer that reports an error.
    pub fn of(error: &io::Error) -> Answer {
        let word = ERRORS.iter().find(|(_, kind)| *kind == error.kind()).map_or("FAILED", |(word, _)| word);
        let cause = HasPlainInputs::is(error).then(|| Cause::HasPlainInputs.as_str().to_owned());
        Answer { error: Some(word.to_owned()), cause, detail: Some(error.to_string()), ..Answer::default() }
    }

    pub(super) fn checked(self) -> io::Result<Answer> {
        let Some(error) = &self.error else { return Ok(self) };
        let kind = ERRORS.iter().find(|(word, _)| word == error).map_or(ErrorKind::Other, |(_, kind)| *kind);
        let detail = mutirao_wire::quote(self.detail.as_deref().unwrap_or(error), 1000);
        if sentences::of_transfer(self.cause.as_deref(), &detail) == Cause::HasPlainInputs {
            return Err(HasPlainInputs::error());
        }
        Err(io::Error::new(kind, printable(&detail).to_string()))
    }
}
