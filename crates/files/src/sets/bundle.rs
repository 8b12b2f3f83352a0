//! Packs the outputs of all dependencies of a job into one plain file, the *bundle* (`AFTER_FILE`), for workers of
//! earlier releases. Each dependency has a [`DependencyHeader`] as a line of JSON, followed by its plain files. An
//! empty line ends the bundle.

use std::io::{self, BufRead, Read, Write};

use mutirao_wire::ServiceName;
use mutirao_wire::files::is_file_name;

use super::{FolderKind, Unpacker};
use crate::after::{DependencyHeader, DependencyLayout};
use crate::store::StoreWriter;
use crate::{BUFFER_BYTES, for_each_chunk};

/// An upper bound on the size of a header.
const MAX_HEADER_BYTES: u64 = 2 << 20;

/// Opens a plain file of the dependency with this index, at this offset.
pub type OpenFileFn<'a> =
    &'a dyn Fn(usize, &str, u64, &mut dyn FnMut(&mut dyn Read) -> io::Result<()>) -> io::Result<()>;

/// The names of files, each with its size in bytes.
type FileSizes = Vec<(String, u64)>;

/// A bundle that is ready to be sent.
pub struct DependencyBundle {
    /// The header and the files of each dependency.
    jobs: Vec<(Vec<u8>, FileSizes)>,
    /// The total size in bytes.
    pub bytes: u64,
}

impl DependencyBundle {
    pub fn new(headers: Vec<DependencyHeader>) -> io::Result<DependencyBundle> {
        let mut bundle = DependencyBundle { jobs: Vec::new(), bytes: 1 };
        for header in headers {
            let mut line = serde_json::to_vec(&header)?;
            line.push(b'\n');
            bundle.bytes += line.len() as u64 + header.files.iter().map(|(_, bytes)| bytes).sum::<u64>();
            bundle.jobs.push((line, header.files));
        }
        Ok(bundle)
    }

    /// Writes the bundle to `out`, omitting the first `skipped` bytes.
    pub fn send(&self, open: OpenFileFn<'_>, mut skipped: u64, out: impl Write) -> io::Result<()> {
        let mut out = io::BufWriter::with_capacity(BUFFER_BYTES, out);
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
                        for_each_chunk(file.take(bytes - start), |piece| out.write_all(piece))?
                    })?;
                }
            }
        }
        out.write_all(b"\n").and_then(|()| out.flush())
    }
}

/// Reads a bundle, and stores its files through `writer`.
pub fn read(from: &mut dyn BufRead, writer: &mut StoreWriter<'_>) -> io::Result<DependencyLayout> {
    let mut layout = DependencyLayout::default();
    let mut line = Vec::new();
    while from.take(MAX_HEADER_BYTES).read_until(b'\n', &mut line).map(|_| line != b"\n")? {
        let is_valid = |it: &DependencyHeader| {
            [&it.name, &it.number].iter().all(|name| ServiceName::new(name).is_some())
                && it.files.iter().all(|(name, _)| is_file_name(name))
        };
        let header = serde_json::from_slice(&line).ok().filter(is_valid);
        let header = header.ok_or_else(|| io::Error::other("the outputs of the --after jobs arrived damaged"))?;
        let mut unpacker = Unpacker::new(FolderKind::Outputs);
        for (name, size) in &header.files {
            let mut content = from.take(*size);
            unpacker.add(name, *size, &mut content, &mut |size, bytes| writer.add(size, bytes))?;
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
    use crate::store::AccessScope;
    use crate::store::tests::MemoryDisk;

    /// A bundle of one job, which has written `content` to a file.
    fn bundle(name: &str, number: &str, file: &str, skipped: usize) -> Vec<u8> {
        let files = vec![(file.to_owned(), 7)];
        let [name, number, job_id, row, params, result] = [name, number, "a-1-1", "1", "1", "1"].map(str::to_owned);
        let bundle = DependencyBundle::new(vec![DependencyHeader {
            name,
            number,
            job_id,
            row,
            params,
            result,
            files,
            outcome: None,
        }])
        .unwrap();
        let mut bytes = Vec::new();
        bundle.send(&|_, _, from, take| take(&mut &b"content"[from as usize..]), skipped as u64, &mut bytes).unwrap();
        assert_eq!((skipped + bytes.len()) as u64, bundle.bytes);
        bytes
    }

    fn read_all(mut bytes: &[u8]) -> io::Result<crate::Tree> {
        let store = MemoryDisk::default().store(0);
        read(&mut bytes, &mut store.writer(AccessScope::of(""), &store.pin()?))?.select(&[])
    }

    #[test]
    fn a_bundle_is_read_back_and_can_be_resumed_anywhere() {
        let whole = bundle("b", "1", "f", 0);
        assert!((0..whole.len()).all(|skipped| bundle("b", "1", "f", skipped) == whole[skipped..]));
        assert_eq!(read_all(&whole).unwrap().file("after/b/1/f").unwrap().content, Object::of(b"content"));
    }

    #[test]
    fn escaping_paths_and_truncated_bundles_are_refused() {
        let cut = bundle("b", "1", "f", 0).trim_ascii_end().to_vec();
        for wrong in [bundle("..", "1", "f", 0), bundle("b", "..", "f", 0), bundle("b", "1", "../f", 0), cut] {
            assert!(read_all(&wrong).is_err());
        }
    }
}
