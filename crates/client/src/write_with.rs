//! Turns a function into a writer, for code that filters or observes a stream as it is downloaded.

use std::io::{self, Write};

/// A writer that gives each piece to `take`, which must consume all of it. Flushing does nothing.
pub fn write_with(take: impl FnMut(&[u8]) -> io::Result<()>) -> impl Write {
    FnWriter(take)
}

struct FnWriter<F>(F);

impl<F: FnMut(&[u8]) -> io::Result<()>> Write for FnWriter<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (self.0)(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
