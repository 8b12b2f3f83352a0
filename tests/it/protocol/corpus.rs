//! Replays the corpora of the fuzz targets as regression tests, without a fuzzer.

use std::fs;
use std::path::Path;

use crate::support::files::entries;

#[path = "../../../fuzz/bodies/core.rs"]
mod core;
#[path = "../../../fuzz/bodies/http.rs"]
mod http;
#[path = "../../../fuzz/bodies/line.rs"]
mod line;
#[path = "../../../fuzz/bodies/message.rs"]
mod message;

fn replay(target: &str, run: fn(&[u8])) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus").join(target);
    let files = entries(&folder);
    assert!(files.len() >= 12, "{} is all but empty", folder.display());
    for file in files {
        println!("{}", file.display());
        run(&fs::read(&file).unwrap());
    }
}

#[test]
fn the_corpus_of_line_framing_holds() {
    replay("line", line::run);
}

#[test]
fn the_corpus_of_message_decoding_holds() {
    replay("message", message::run);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_corpus_of_core_inputs_holds() {
    replay("core", core::run);
}

#[test]
fn the_corpus_of_http_framing_holds() {
    replay("http", http::run);
}
