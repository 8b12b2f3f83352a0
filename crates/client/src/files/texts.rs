//! Reads the text files among a job's inputs, in which the names of variables are searched.

use std::io::{self, Read};

use mutirao_conventions::variables::is_listed;
use mutirao_wire::conda::BUNDLE;

use super::inputs::InputFiles;

/// A longer file is taken for data.
pub(crate) const MAX_TEXT_BYTES: u64 = 1 << 20;

/// Files with these extensions are data too, and are not even opened, because there may be very many.
const DATA_EXTENSIONS: &str = "csv tsv jsonl parquet npy npz pkl pt h5 nc fa fasta fq fastq bam png jpg jpeg tif tiff gif \
    wav mp3 flac mp4 pdf gz zst zip whl pyc o so";

/// The content of a file, unless it is binary or too long.
pub(crate) fn read_text(mut file: impl Read) -> io::Result<Option<Vec<u8>>> {
    let mut text = Vec::new();
    file.by_ref().take(1024).read_to_end(&mut text)?;
    if text.contains(&0) {
        return Ok(None);
    }
    file.take(MAX_TEXT_BYTES).read_to_end(&mut text)?;
    Ok((text.len() as u64 <= MAX_TEXT_BYTES).then_some(text))
}

impl InputFiles {
    /// Calls `visit` with the content of each text file, apart from the software bundle.
    pub(crate) fn for_each_text(&self, mut visit: impl FnMut(&[u8])) {
        for (name, file) in self.scan.tree.files() {
            let last = name.last();
            let extension = last.top_level_name().unwrap_or_default().rsplit_once('.').map(|(_, extension)| extension);
            let is_data =
                file.content.size > MAX_TEXT_BYTES || extension.is_some_and(|it| is_listed(DATA_EXTENSIONS, it));
            // The upload reports a file that cannot be read.
            if !is_data
                && name.first().top_level_name() != Some(BUNDLE)
                && let Ok(Some(text)) = self.scan.local.open(file.content, 0).and_then(read_text)
            {
                visit(&text);
            }
        }
    }
}
