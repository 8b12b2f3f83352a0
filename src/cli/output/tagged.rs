//! A writer that begins each line with a prefix, for `mutirao each --tag`.

use std::io::{BufWriter, Write};

use mutirao_client::write_with::write_with;

/// Wraps `out`. With an empty `tag`, output passes through unchanged.
pub(crate) fn tagged(tag: &[u8], out: &mut dyn Write) -> impl Write {
    let mut is_within_line = false;
    write_with(move |bytes| {
        if tag.is_empty() {
            return out.write_all(bytes);
        }
        let mut out = BufWriter::new(&mut *out);
        for line in bytes.split_inclusive(|byte| *byte == b'\n') {
            if !is_within_line {
                out.write_all(tag)?;
            }
            out.write_all(line)?;
            is_within_line = !line.ends_with(b"\n");
        }
        out.flush()
    })
}
