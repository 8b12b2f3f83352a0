//! The outputs of all predecessors of a job as one file, `AFTER_FILE`. For each it has a [`Header`] as a line of JSON,
//! followed by its plain files, and at the end an empty line.

use std::io::{self, BufRead, Read, Write};

use mutirao_wire::ServiceName;
use mutirao_wire::files::is_file_name;

use super::{Holding, Unpacker};
use crate::after::{Header, Layout};
use crate::store::Intake;
use crate::{BUFFER, pass_on};

/// More than the longest header.
const MAX_HEADER_BYTES: u64 = 2 << 20;

/// Gives a plain file of the predecessor with this index, from this byte on.
pub type Open<'a> = &'a dyn Fn(usize, &str, u64, &mut dyn FnMut(&mut dyn Read) -> io::Result<()>) -> io::Result<()>;

/// The names of files, each with its size in bytes.
type Sizes = Vec<(String, u64)>;

/// A bundle that is ready to be sent.
pub struct Bundle {
    /// For each predecessor its header and its files.
    jobs: Vec<(Vec<u8>, Sizes)>,
    /// The size of the whole in bytes.
    pub bytes: u64,
}

impl Bundle {
    pub fn new(headers: Vec<Header>) -> io::Result<Bundle> {
        let mut bundle = Bundle { jobs: Vec::new(), bytes: 1 };
        for header in headers {
            let mut line = serde_json::to_vec(&header)?;
            line.push(b'\n');
            bundle.bytes += line.len() as u64 + header.files.iter().map(|(_, bytes)| bytes).sum::<u64>();
            bundle.jobs.push((line, header.files));
        }
        Ok(bundle)
    }

    /// Writes everything but the first `skipped` bytes.
    pub fn send(&self, open: Open<'_>, mut skipped: u64, out: impl Write) -> io::Result<()> {
        let mut out = io::BufWriter::with_capacity(BUFFER, out);
        let mut start_of = |bytes: u64| {
            let start = skipped.min(bytes);
            skipped -= start;
            start
        };
        for (job, (line, files)) in self.jobs.iter().enumerate() {
            out.write_all(&line[start_of(line.len() as u64) as usize..])?;
            for (name, bytes) in files {
                let start = start_of(*bytes);
                if start < *bytes {
                    open(job, name, start, &mut |file| {
                        pass_on(file.take(bytes - start), |piece| out.write_all(piece))?
                    })?;
                }
            }
        }
        out.write_all(b"\n").and_then(|()| out.flush())
    }
}

/// Reads a bundle, and gives the files to `intake`.
pub fn read(from: &mut dyn BufRead, intake: &mut Intake<'_>) -> io::Result<Layout> {
    let mut layout = Layout::default();
    let mut line = Vec::new();
    while from.take(MAX_HEADER_BYTES).read_until(b'\n', &mut line).map(|_| line != b"\n")? {
        let is_valid = |it: &Header| {
            [&it.name, &it.number].iter().all(|name| ServiceName::new(name).is_some())
                && it.files.iter().all(|(name, _)| is_file_name(name))
        };
        let header = serde_json::from_slice(&line).ok().filter(is_valid);
        let header = header.ok_or_else(|| io::Error::other("the outputs of the predecessors arrived damaged"))?;
        let mut unpacker = Unpacker::new(Holding::Outputs);
        for (name, size) in &header.files {
            let mut content = from.take(*size);
            unpacker.add(name, *size, &mut content, &mut |size, bytes| intake.add(size, bytes))?;
            io::copy(&mut content, &mut io::sink())?;
        }
        layout.add(&header, &unpacker.tree)?;
        line.clear();
    }
    Ok(layout)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Object;
    use crate::store::Scope;
    use crate::store::tests::MemoryDisk;

    /// A bundle of one job, which has written `content` to a file.
    fn bundle(name: &str, number: &str, file: &str, skipped: usize) -> Vec<u8> {
        let files = vec![(file.to_owned(), 7)];
        let [name, number, job_id, row, params, result] = [name, number, "a-1-1", "1", "1", "1"].map(str::to_owned);
        let bundle =
            Bundle::new(vec![Header { name, number, job_id, row, params, result, files, ending: None }]).unwrap();
        let mut bytes = Vec::new();
        bundle.send(&|_, _, from, take| take(&mut &b"content"[from as usize..]), skipped as u64, &mut bytes).unwrap();
        assert_eq!((skipped + bytes.len()) as u64, bundle.bytes);
        bytes
    }

    fn read_all(mut bytes: &[u8]) -> io::Result<crate::Tree> {
        let store = MemoryDisk::default().store(0);
        read(&mut bytes, &mut store.intake(Scope::of(""), &store.pin()?))?.select(&[])
    }

    #[test]
    fn a_bundle_is_read_back_and_can_be_resumed_anywhere() {
        let whole = bundle("b", "1", "f", 0);
        assert!((0..whole.len()).all(|skipped| bundle("b", "1", "f", skipped) == whole[skipped..]));
        assert_eq!(read_all(&whole).unwrap().file("after/b/1/f").unwrap().content, Object::of(b"content"));
    }

    #[test]
    fn names_that_lead_out_of_the_directory_and_a_missing_end_are_refused() {
        let cut = bundle("b", "1", "f", 0).trim_ascii_end().to_vec();
        for wrong in [bundle("..", "1", "f", 0), bundle("b", "..", "f", 0), bundle("b", "1", "../f", 0), cut] {
            assert!(read_all(&wrong).is_err());
        }
    }
}
