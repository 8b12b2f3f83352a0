//! Gives a job with `AFTER` the outputs of its predecessors. Everything blocks.
//!
//! The master presents them as one file, [`AFTER_FILE`]: for each predecessor a [`Header`] as a line of JSON, followed
//! by its stored files, and at the end an empty line. So thousands of them cost one request, which can be resumed like
//! any other. The worker unpacks that beside the inputs of the job:
//!
//! ```text
//!   after/NAME.jsonl    a line for each job that NAME stands for
//!   after/NAME.stdout   what they printed, one after the other
//!   after/NAME/001/     the files of the first of them, if it wrote any
//!   PATH                each file whose path only one predecessor has used, once more
//! ```

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mutirao_core::Predecessor;
use mutirao_sorted::{Order, SortedSet};
use mutirao_store::files::{FileStore, check_room};
use mutirao_transport::files::{BUFFER, pass_on};
use mutirao_wire::files::{
    AFTER_FILE, AFTER_VERSION_FILE, EXECUTABLES, LEFT_BEHIND_FILE, MAX_FILES, MAX_TREE_ENTRIES, OUTPUT_FILE,
    PARAMS_FILE, RESULT_FILE, RESULT_IN_FILE, STDIN_FILE, folder_of, is_archive, is_file_name,
};
use mutirao_wire::{Json, MAX_LINE_BYTES, ServiceName};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Remote;
use super::cache::write_input;
use super::tree::{Arrival, Content, make_place, read_download, refused, unpack};

/// The directory of a job that has the outputs of its predecessors.
const DIRECTORY: &str = "after";

/// The names that have a meaning of their own at the top of the directory of a job. No output is repeated under them.
const RESERVED: [&str; 8] =
    [DIRECTORY, STDIN_FILE, "stdout", "stderr", OUTPUT_FILE, PARAMS_FILE, RESULT_FILE, LEFT_BEHIND_FILE];

/// More than the longest header.
const MAX_HEADER_BYTES: u64 = 2 << 20;

/// The most files and directories of all predecessors together.
const MAX_ENTRIES: usize = 10 * MAX_TREE_ENTRIES;

/// What comes before the files of a predecessor.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
struct Header {
    name: String,
    /// The place of the job among those of this name, from 1, with leading zeroes.
    number: String,
    job_id: String,
    /// These three are JSON, as text, so that they arrive byte for byte.
    row: String,
    params: String,
    result: String,
    /// The names and sizes in bytes of the files that follow.
    files: Vec<(String, u64)>,
}

/// The part of a [`Bundle`] that is about one job.
struct Section {
    /// Its header.
    line: Vec<u8>,
    /// The set and the folder of its files.
    place: Option<(ServiceName, String)>,
    files: Vec<(String, u64)>,
}

/// The outputs of some predecessors on their master.
pub(super) struct Bundle {
    jobs: Vec<Section>,
    /// The size of the whole in bytes.
    pub(super) bytes: u64,
}

impl Bundle {
    pub(super) fn new(store: &FileStore, predecessors: &[Predecessor]) -> io::Result<Bundle> {
        let mut bundle = Bundle { jobs: Vec::new(), bytes: 1 };
        let text = |json: &Option<Json>| json.as_ref().map_or("null", Json::as_str).to_owned();
        for of_name in predecessors.chunk_by(|one, other| one.name == other.name) {
            let width = of_name.len().to_string().len();
            for (predecessor, number) in in_input_order(of_name).into_iter().zip(1..) {
                let Predecessor { name, job, params, row, files } = predecessor;
                let place = files.clone().map(|set| (set, folder_of(job)));
                let listing = place.as_ref().map(|(set, folder)| store.list(set.as_str(), folder)).transpose()?;
                let mut files = Vec::from_iter(listing.unwrap_or_default().files);
                // The worker needs this one before the files that it names.
                files.order_by_key(|(name, _)| name != EXECUTABLES);
                let header = Header {
                    name: name.to_string(),
                    number: format!("{number:0width$}"),
                    job_id: job.job_id.to_string(),
                    row: text(row),
                    params: text(params),
                    result: text(&job.result),
                    files,
                };
                let mut line = serde_json::to_vec(&header)?;
                line.push(b'\n');
                bundle.bytes += line.len() as u64 + header.files.iter().map(|(_, bytes)| bytes).sum::<u64>();
                bundle.jobs.push(Section { line, place, files: header.files });
            }
        }
        Ok(bundle)
    }

    /// Writes everything but the first `skipped` bytes.
    pub(super) fn send(&self, store: &FileStore, mut skipped: u64, out: impl Write) -> io::Result<()> {
        let mut out = io::BufWriter::with_capacity(BUFFER, out);
        let mut start_of = |bytes: u64| {
            let start = skipped.min(bytes);
            skipped -= start;
            start
        };
        for Section { line, place, files } in &self.jobs {
            out.write_all(&line[start_of(line.len() as u64) as usize..])?;
            let Some((set, folder)) = place else { continue };
            for (name, bytes) in files {
                let start = start_of(*bytes);
                if start < *bytes {
                    let mut file = store.read(set.as_str(), folder, name)?;
                    file.seek(SeekFrom::Start(start))?;
                    pass_on(file.take(bytes - start), |piece| out.write_all(piece))??;
                }
            }
        }
        out.write_all(b"\n").and_then(|()| out.flush())
    }
}

/// Sorts the jobs of a batch by the `N` of their `ROW`, because a full queue may have accepted them in another order.
/// If these numbers do not tell them apart, they stay in the order of their acceptance.
fn in_input_order(jobs: &[Predecessor]) -> Vec<&Predecessor> {
    let number = |job: &Predecessor| job.row.as_ref()?.member("N")?.as_str().parse::<u64>().ok();
    let by_number = BTreeMap::from_iter(jobs.iter().filter_map(|job| Some((number(job)?, job))));
    if by_number.len() == jobs.len() { by_number.into_values().collect() } else { jobs.iter().collect() }
}

/// Asks the master for a text that is the same for two of its jobs only if they get the same outputs. Each run asks, so
/// the master decides anew whether it may have them. `remote`: the folder of the run.
pub(super) fn version(remote: &Remote) -> io::Result<String> {
    let mut version = io::Cursor::new(vec![0; MAX_LINE_BYTES].into_boxed_slice());
    remote.download(AFTER_VERSION_FILE, 0, &mut version)?;
    Ok(String::from_utf8_lossy(&version.get_ref()[..version.position() as usize]).into_owned())
}

/// Adds the outputs of the predecessors to a directory that has the inputs. `remote`: the folder of the run.
pub(super) fn download(remote: &Remote, dir: &Path) -> io::Result<()> {
    read_download(remote, AFTER_FILE, &mut |from| lay_out(from, dir))
}

/// The directory of a job while it is being filled.
struct Layout<'a> {
    dir: &'a Path,
    /// Times are coarse. With an earlier one, any change by the service shows.
    modified: SystemTime,
    /// For each path of an output: the job that wrote it and where it is now, or `None` if several jobs did.
    writers: BTreeMap<PathBuf, Option<(String, PathBuf)>>,
    entries: usize,
}

fn lay_out(from: &mut dyn BufRead, dir: &Path) -> io::Result<()> {
    let modified = SystemTime::now() - Duration::from_secs(5);
    let mut layout = Layout { dir, modified, writers: BTreeMap::new(), entries: 0 };
    let mut line = Vec::new();
    while from.take(MAX_HEADER_BYTES).read_until(b'\n', &mut line).map(|_| line != b"\n")? {
        let is_valid = |it: &Header| {
            [&it.name, &it.number].iter().all(|name| ServiceName::new(name).is_some())
                && it.files.iter().all(|(name, _)| is_file_name(name))
        };
        let header = serde_json::from_slice(&line).ok().filter(is_valid);
        let header = header.ok_or_else(|| io::Error::other("the outputs of the predecessors arrived damaged"))?;
        layout.receive_files(&header, from)?;
        layout.record(&header)?;
        line.clear();
    }
    layout.repeat_at_top()
}

impl Header {
    /// The folder of its files, relative to the directory of the job.
    fn folder(&self) -> String {
        format!("{DIRECTORY}/{}/{}", self.name, self.number)
    }
}

impl Layout<'_> {
    fn receive_files(&mut self, header: &Header, from: &mut dyn BufRead) -> io::Result<()> {
        let mut executables = SortedSet::new();
        let mut packed = 0;
        for (name, bytes) in &header.files {
            check_room(self.dir, *bytes, 0)?;
            let mut content = from.take(*bytes);
            if name == EXECUTABLES {
                // This has room for the longest names of all files.
                let names = io::read_to_string((&mut content).take(256 * MAX_FILES as u64))?;
                executables.extend(names.lines().map(str::to_owned));
            } else if is_archive(name) {
                unpack(&mut content, &mut packed, &mut |arrival| self.place(header, arrival))?;
            } else {
                let is_executable = executables.contains(name);
                let content = Content::Packed(&mut content);
                self.place(header, Arrival { name: Path::new(name), is_executable, content })?;
            }
            io::copy(&mut content, &mut io::sink())?;
        }
        Ok(())
    }

    fn place(&mut self, header: &Header, arrival: Arrival<'_>) -> io::Result<()> {
        self.entries += 1;
        if self.entries > MAX_ENTRIES {
            return Err(refused(format!("the predecessors have written more than {MAX_ENTRIES} files")));
        }
        let path = make_place(self.dir, &Path::new(&header.folder()).join(arrival.name), arrival.content.is_dir())?;
        if arrival.content.is_dir() {
            return Ok(());
        }
        write_input(&path, arrival.is_executable, Some(self.modified), |file| arrival.content.copy_to(file))?;
        // A job that is named both by its id and by its batch arrives twice.
        let writer = self.writers.entry(arrival.name.to_owned()).or_insert_with(|| Some((header.job_id.clone(), path)));
        writer.take_if(|(job_id, _)| *job_id != header.job_id);
        Ok(())
    }

    /// Adds a job to the two files of its name.
    fn record(&self, header: &Header) -> io::Result<()> {
        let Header { job_id, row, params, result, .. } = header;
        let folder = if header.files.is_empty() { Value::Null } else { header.folder().into() };
        let job_id = Value::from(job_id.as_str());
        let line =
            format!(r#"{{"JOB_ID":{job_id},"ROW":{row},"PARAMS":{params},"RESULT":{result},"FOLDER":{folder}}}"#);
        self.append(header, "jsonl", &mut (line + "\n").as_bytes())?;

        let fields: Value = serde_json::from_str(result).unwrap_or_default();
        let is_cut = fields["STDOUT_LEFT_OUT"].as_u64() > Some(0);
        let whole = if result == RESULT_IN_FILE { Some(RESULT_FILE) } else { is_cut.then_some("stdout") };
        if let Some(Ok(mut file)) = whole.map(|name| File::open(self.dir.join(header.folder()).join(name))) {
            return self.append(header, "stdout", &mut file);
        }
        let binary = fields["STDOUT_BASE64"].as_str().and_then(|text| BASE64_STANDARD.decode(text).ok());
        let printed = binary.or_else(|| fields["STDOUT"].as_str().map(Vec::from));
        self.append(header, "stdout", &mut printed.unwrap_or_else(|| format!("{result}\n").into()).as_slice())
    }

    fn append(&self, header: &Header, extension: &str, from: &mut dyn Read) -> io::Result<()> {
        let name = format!("{DIRECTORY}/{}.{extension}", header.name);
        let mut file =
            File::options().create(true).append(true).open(make_place(self.dir, Path::new(&name), false)?)?;
        io::copy(from, &mut file)?;
        file.set_modified(self.modified)
    }

    /// Gives each output that only one predecessor wrote its own path too, unless an input or another output is in the
    /// way.
    fn repeat_at_top(self) -> io::Result<()> {
        for (name, writer) in &self.writers {
            let is_reserved = RESERVED.iter().any(|reserved| name.starts_with(reserved));
            let Some((_, source)) = writer.as_ref().filter(|_| !is_reserved) else { continue };
            match make_place(self.dir, name, false) {
                Ok(path) if !path.exists() => {
                    fs::hard_link(source, &path).or_else(|_| fs::copy(source, &path).map(drop))?
                }
                Err(error) if error.kind() != io::ErrorKind::InvalidInput => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use mutirao_store::Seal;
    use mutirao_wire::{Body, decode};

    use super::*;

    /// A job of the batch `b` with this `N`, which has printed that number and written these files.
    fn predecessor(store: &FileStore, number: u64, files: &[&str]) -> Predecessor {
        let result = format!(r#"{{"STDOUT":"{number};"}}"#);
        let line =
            format!(r#"{{"TASK":"RESULT","RESPONSE":"OK","JOB_ID":"a-1-{number}","STATUS":"OK","RESULT":{result}}}"#);
        let Body::JobAnswer(answer) = decode(line.as_bytes()).unwrap().body else { panic!("it is about a job") };
        for name in files {
            let mut upload = store.write("set", &folder_of(&answer.job), name, 0, None).unwrap();
            upload.append(number.to_string().as_bytes()).unwrap();
            upload.end().unwrap();
        }
        let row = Json::new(format!(r#"{{"N":{number}}}"#));
        let name = ServiceName::new("b").unwrap();
        Predecessor { name, job: answer.job, params: None, row, files: ServiceName::new("set") }
    }

    #[test]
    fn outputs_arrive_in_the_order_of_the_inputs_and_can_be_resumed_anywhere() {
        let [stored, dir] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let store = FileStore::new(stored.path().to_owned(), Seal::temporary(), 1000, false);
        let mut jobs = vec![predecessor(&store, 10, &["same", "own", "stdin"]), predecessor(&store, 1, &["same"])];
        jobs.extend((2..10).map(|number| predecessor(&store, number, &[])));
        let bundle = Bundle::new(&store, &jobs).unwrap();
        let from = |skipped: usize| {
            let mut rest = Vec::new();
            bundle.send(&store, skipped as u64, &mut rest).unwrap();
            rest
        };
        let whole = from(0);
        assert_eq!(whole.len() as u64, bundle.bytes);
        assert!((0..whole.len()).all(|skipped| from(skipped) == whole[skipped..]));

        lay_out(&mut whole.as_slice(), dir.path()).unwrap();
        let read = |name| fs::read_to_string(dir.path().join(name)).ok();
        assert_eq!(read("after/b.stdout").unwrap(), "1;2;3;4;5;6;7;8;9;10;");
        assert_eq!(["after/b/01/same", "after/b/10/same", "own"].map(|name| read(name).unwrap()), ["1", "10", "10"]);
        assert_eq!(["same", "stdin"].map(read), [None, None]);
    }

    #[test]
    fn names_that_lead_out_of_the_directory_and_a_missing_end_are_refused() {
        let lay_out_one = |name: &str, number: &str, file: &str, end: &str| {
            let header = serde_json::json!({
                "NAME": name, "NUMBER": number, "JOB_ID": "a-1-1", "ROW": "1", "PARAMS": "1", "RESULT": "1",
                "FILES": [[file, 1]],
            });
            lay_out(&mut format!("{header}\nx{end}").as_bytes(), tempfile::tempdir().unwrap().path()).is_ok()
        };
        assert!(lay_out_one("b", "1", "f", "\n") && !lay_out_one("b", "1", "f", ""));
        assert!(!lay_out_one("..", "1", "f", "\n") && !lay_out_one("b", "..", "f", "\n"));
        assert!(!lay_out_one("b", "1", "../f", "\n"));
    }
}
