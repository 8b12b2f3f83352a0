//! A worker with a custom service that finds anagrams.
//!
//! ```sh
//! node --port 9101                                         # a master
//! cargo run --example own_service -- 127.0.0.1:9101        # this worker
//! mutirao submit anagrams.run '{"word":"listen"}' --wait
//! mutirao call 127.0.0.1:9101 anagrams.run '{"word":"evil"}'
//! ```
//!
//! Implement [`Service`] and add it to a worker, which then offers it alongside the built-in services for jobs and
//! calls.

use std::collections::BTreeMap;
use std::fs;

use mutirao::{Context, Failure, Service, ServiceName, ServiceOffer, Stream, Value, Worker, json};

/// A service that finds anagrams in a word list, called as `anagrams.run {"word":"listen"}`.
struct Anagrams {
    /// The words, keyed by their sorted letters.
    words: BTreeMap<String, Vec<String>>,
}

/// The fallback if the system has no word list.
const FEW_WORDS: &str = "enlist listen silent tinsel inlets dusty study night thing evil live veil vile";

impl Anagrams {
    fn new() -> Anagrams {
        let list = fs::read_to_string("/usr/share/dict/words").unwrap_or_else(|_| FEW_WORDS.to_owned());
        let mut words: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for word in list.split_whitespace() {
            words.entry(letters(word)).or_default().push(word.to_lowercase());
        }
        Anagrams { words }
    }
}

/// The sorted letters of a word.
fn letters(word: &str) -> String {
    let mut letters: Vec<char> = word.to_lowercase().chars().collect();
    letters.sort_unstable();
    letters.into_iter().collect()
}

impl Service for Anagrams {
    fn offer(&self) -> ServiceOffer {
        let name = |name| ServiceName::new(name).expect("a good name");
        // The method is idempotent, so a lost call can safely be retried.
        ServiceOffer { name: name("anagrams"), methods: vec![name("run")], idempotent: vec![name("run")] }
    }

    fn call(&self, _method: &str, params: &Value, context: &Context) -> Result<Value, Failure> {
        let Some(word) = params["word"].as_str() else {
            return Err(Failure::refused("PARAMS `word` is missing or no text; expected a text"));
        };
        context.print(Stream::Err, &format!("looking among {} groups of words\n", self.words.len()));
        let mut found = self.words.get(&letters(word)).cloned().unwrap_or_default();
        found.retain(|other| *other != word.to_lowercase());
        found.sort();
        found.dedup();
        Ok(json!({ "word": word, "anagrams": found }))
    }

    /// A map lookup needs no thread.
    fn is_cheap(&self, _method: &str) -> bool {
        true
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let master = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:9101".to_owned());
    // Ctrl-C lets running jobs finish, and a second one stops the worker immediately.
    Worker::new()
        .master(master)
        .name("anagrams")
        .ephemeral()
        .service(Anagrams::new())
        .on_event(|event| println!("{} {}", event.kind.as_str(), event.detail))
        .run()?;
    Ok(())
}
