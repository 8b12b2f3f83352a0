//! A writer that begins each line with a prefix, for `node each --tag`.

use std::io::{self, Write};

pub(crate) struct TaggedWriter<'a> {
    tag: &'a [u8],
    out: &'a mut dyn Write,
    is_within_line: bool,
}

impl<'a> TaggedWriter<'a> {
    /// Creates the writer. With an empty `tag`, output passes through unchanged.
    pub(crate) fn new(tag: &'a [u8], out: &'a mut dyn Write) -> Self {
        TaggedWriter { tag, out, is_within_line: false }
    }
}

impl Write for TaggedWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.tag.is_empty() {
            return self.out.write(bytes);
        }
        let mut out = io::BufWriter::new(&mut *self.out);
        for line in bytes.split_inclusive(|byte| *byte == b'\n') {
            if !self.is_within_line {
                out.write_all(self.tag)?;
            }
            out.write_all(line)?;
            self.is_within_line = !line.ends_with(b"\n");
        }
        out.flush().map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
