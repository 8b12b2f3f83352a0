//! The uses of the library that the manual, the examples and the doctests of 0.7.0 show. They are only compiled.
//!
//! If this file does not compile, a program that follows that manual does not either: correct the library.

/// From `docs/library.md`.
mod manual_client {
    use mutirao::{Client, json};

    fn main() -> Result<(), Box<dyn std::error::Error>> {
        let mut client = Client::new("127.0.0.1:9101")?;
        let job = client.submit("text.reverse", json!("abc"))?;
        println!("{}", client.wait(&job)?);
        Ok(())
    }
}

/// From `docs/library.md`.
mod manual_worker {
    use mutirao::{Failure, Worker, json};

    fn main() -> Result<(), Box<dyn std::error::Error>> {
        let worker = Worker::new().master("127.0.0.1:9101").method("text.reverse", |params, _| {
            let text = params.as_str().ok_or_else(|| Failure::refused("expected a text"))?;
            Ok(json!(text.chars().rev().collect::<String>()))
        });
        worker.run()?;
        Ok(())
    }
}

/// From `docs/library.md`.
mod manual_master {
    use mutirao::Master;

    fn main() -> Result<(), Box<dyn std::error::Error>> {
        let master = Master::new().port(9101).data_dir("/var/lib/harvest").start()?;
        println!("listening on {}", master.address());
        master.join()?;
        Ok(())
    }
}

/// From `docs/library.md`.
mod manual_settings {
    use mutirao::{Master, StartError};

    fn main() -> Result<(), StartError> {
        Master::new().with(|setup| setup.config.queue.max_jobs = 1000).run()?;
        Ok(())
    }
}

/// From `docs/library.md`.
mod manual_files {
    use std::fs;

    use mutirao::{After, Client, Failure, JobOptions, Master, Needs, ServiceName, Submit, Worker, json};

    fn main() -> Result<(), Box<dyn std::error::Error>> {
        let master = Master::new().port(0).ephemeral().start()?;
        let worker = Worker::new().master(master.address()).ephemeral().slots(2).has("gpu=1");
        let worker = worker.method("files.copy", |params, context| {
            let dir = &context.files().ok_or_else(|| Failure::refused("expected files"))?.dir;
            let path = |key: &str| dir.join(params[key].as_str().unwrap_or_default());
            fs::copy(path("from"), path("to")).map_err(|error| Failure::refused(error.to_string()))?;
            Ok(json!(context.units("gpu")))
        });
        let worker = worker.start()?;

        let home = std::env::temp_dir().join(format!("example-{}", std::process::id()));
        fs::create_dir_all(home.join("data"))?;
        fs::write(home.join("data/a.txt"), "hello")?;

        let mut client = Client::new(master.address())?;
        let mut options = JobOptions::default();
        options.needs = Needs::default().with_slots(2).with_named(["gpu=1"])?;
        let upload = client.upload(&[&home.join("data")], &mut options)?;
        let job = Submit::to("files.copy", &json!({"from": "data/a.txt", "to": "b.txt"}))?;
        let first = client.submit_with(job, &options)?.job_id;
        drop(upload);

        let mut options = JobOptions::default();
        options.after = After::of(ServiceName::new(first.as_str()));
        let job = Submit::to("files.copy", &json!({"from": "b.txt", "to": "c.txt"}))?;
        let second = client.submit_with(job, &options)?.job_id;

        assert_eq!(client.wait(&first)?, json!([0]));
        client.download(&second, home.join("results"))?;
        assert_eq!(fs::read_to_string(home.join("results/c.txt"))?, "hello");

        worker.stop();
        worker.join()?;
        Ok(fs::remove_dir_all(home)?)
    }
}

/// From `docs/library.md`.
mod manual_member {
    use mutirao::Member;

    fn main() -> Result<(), Box<dyn std::error::Error>> {
        let mut member = Member::new(8000).with(|setup| setup.name = Some("shop".into()));
        member.set("127.0.0.1:9101")?;
        member.join()?;
        println!("{} nodes; colour: {:?}", member.get().len(), member.read("colour")?);
        Ok(())
    }
}

/// From `docs/library.md`.
mod manual_security {
    use mutirao::{Certificates, Client, Master, Secret, TokenRequest, TokenRole, json};

    fn main() -> Result<(), Box<dyn std::error::Error>> {
        let secret = Secret::read("cluster.secret")?;
        let token = secret.issue(&TokenRequest::new(TokenRole::Client))?;
        let own = Certificates::files().identity("certs/localhost.pem", "certs/localhost.key").load()?;
        let master = Master::new().secret(secret).tls(own).start()?;

        let trusted = Certificates::files().authority("certs/ca.pem").load()?;
        let mut client = Client::new(master.address())?.token(token).tls(trusted);
        println!("{}", client.call("system.info", json!(null))?);
        Ok(())
    }
}

/// From `examples/members.rs`.
mod example_members {
    use mutirao::{Change, Member};

    fn member(name: &'static str) -> Member {
        Member::new(0).with(move |setup| setup.name = Some(name.to_owned()))
    }

    fn colour(member: &mut Member) -> Result<String, mutirao::Error> {
        Ok(String::from_utf8_lossy(&member.read("colour")?.unwrap_or_default()).into_owned())
    }

    fn main() -> Result<(), Box<dyn std::error::Error>> {
        let [mut ana, mut bia, mut caio] = ["ana", "bia", "caio"].map(member);
        let first = ana.join()?;
        ana.publish("colour", "green")?;
        bia.set(first)?;
        caio.set(bia.join()?)?;
        caio.join()?;
        let mut names: Vec<String> = caio.get().into_iter().filter_map(|node| node.name).collect();
        names.sort();
        println!("caio knows {} and reads {}", names.join(", "), colour(&mut caio)?);

        caio.stop();
        let version = ana.publish("colour", "blue")?;
        for change in bia.client()?.watch("colour")? {
            if matches!(change?, Change::Published(entry) if entry.version == version) {
                break;
            }
        }
        println!("bia reads {}", colour(&mut bia)?);

        caio.join()?;
        println!("caio is back and reads {}", colour(&mut caio)?);
        Ok(())
    }
}

/// From `examples/own_service.rs`.
mod example_own_service {
    use std::collections::BTreeMap;
    use std::fs;

    use mutirao::{Context, Failure, Service, ServiceName, ServiceOffer, Stream, Value, Worker, json};
    struct Anagrams {
        words: BTreeMap<String, Vec<String>>,
    }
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
    fn letters(word: &str) -> String {
        let mut letters: Vec<char> = word.to_lowercase().chars().collect();
        letters.sort_unstable();
        letters.into_iter().collect()
    }

    impl Service for Anagrams {
        fn offer(&self) -> ServiceOffer {
            let name = |name| ServiceName::new(name).expect("a good name");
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
        fn is_cheap(&self, _method: &str) -> bool {
            true
        }
    }

    fn main() -> Result<(), Box<dyn std::error::Error>> {
        let master = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:9101".to_owned());
        Worker::new()
            .master(master)
            .name("anagrams")
            .ephemeral()
            .service(Anagrams::new())
            .on_event(|event| println!("{} {}", event.kind.as_str(), event.detail))
            .run()?;
        Ok(())
    }
}

/// From `examples/watch.rs`.
mod example_watch {
    use std::sync::mpsc::channel;

    use mutirao::{Event, EventKind, Master};

    fn main() -> Result<(), Box<dyn std::error::Error>> {
        let peer = std::env::args().nth(1).ok_or("give the address of a node, such as 127.0.0.1:9101")?;
        let (events, seen) = channel();
        let pass_on = move |event: &Event| drop(events.send(event.clone()));
        let node = Master::new().port(0).name("watcher").peer(peer).on_event(pass_on).start()?;
        println!("listening on {}", node.address());
        for event in seen {
            let who = event.address.map(|address| address.to_string()).unwrap_or_default();
            println!("{} {who}: {}", event.kind.as_str(), event.detail);
            if matches!(event.kind, EventKind::PeerTimeout | EventKind::PeerLeft) {
                break;
            }
        }
        node.stop();
        node.join()?;
        Ok(())
    }
}

/// From `src/lib.rs`.
mod doctest_crate {
    use mutirao::{Client, Failure, Master, Worker, json};

    fn main() -> Result<(), Box<dyn std::error::Error>> {
        let master = Master::new().port(0).start()?;
        let worker = Worker::new()
            .master(master.address())
            .ephemeral()
            .method("text.reverse", |params, _| {
                let text = params.as_str().ok_or_else(|| Failure::refused("expected a text"))?;
                Ok(json!(text.chars().rev().collect::<String>()))
            })
            .start()?;

        let mut client = Client::new(master.address())?;
        let job = client.submit("text.reverse", json!("abc"))?;
        assert_eq!(client.wait(&job)?, "cba");
        worker.stop();
        worker.join()?;
        Ok(())
    }
}

/// From `crates/builders/src/node.rs`.
mod doctest_master {
    fn main() -> Result<(), Box<dyn std::error::Error>> {
        use mutirao::Master;

        let dir = tempfile::tempdir()?;
        let dir = dir.path();
        let master = Master::new().port(0).data_dir(dir).on_event(|event| println!("{}", event.detail)).start()?;
        println!("listening on {}", master.address());
        master.stop();
        master.join()?;
        Ok(())
    }
}

/// From `crates/builders/src/node.rs`.
mod doctest_worker {
    fn main() -> Result<(), Box<dyn std::error::Error>> {
        use mutirao::{Client, Failure, Master, Worker, json};

        let master = Master::new().port(0).start()?;
        let worker = Worker::new()
            .master(master.address())
            .ephemeral()
            .method("text.reverse", |params, _| {
                let text = params.as_str().ok_or_else(|| Failure::refused("expected a text"))?;
                Ok(json!(text.chars().rev().collect::<String>()))
            })
            .start()?;
        let mut client = Client::new(master.address())?;
        let job = client.submit("text.reverse", json!("abc"))?;
        assert_eq!(client.wait(&job)?, "cba");
        worker.stop();
        worker.join()?;
        Ok(())
    }
}

/// From `crates/builders/src/member.rs`.
mod doctest_member {
    fn main() -> Result<(), Box<dyn std::error::Error>> {
        use mutirao::Member;

        let mut first = Member::new(0);
        let address = first.join()?;
        first.publish("colour", "green")?;

        let mut second = Member::new(0);
        second.set(address)?;
        second.join()?;
        assert_eq!(second.read("colour")?, Some(b"green".to_vec()));
        Ok(())
    }
}

/// From `crates/client/src/client.rs`.
mod doctest_client {
    fn main() -> Result<(), Box<dyn std::error::Error>> {
        use mutirao::{Client, json};

        let mut client = Client::new("127.0.0.1:9101")?;
        let job = client.submit("primes.count", json!({ "n": 100 }))?;
        println!("{}", client.wait(&job)?);
        Ok(())
    }
}
