//! Three members in one program: they find each other and share a value, and one of them leaves and returns.
//!
//! ```sh
//! cargo run --example members
//! ```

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

    // One address is enough to get all members and all values.
    bia.set(first)?;
    caio.set(bia.join()?)?;
    caio.join()?;
    let mut names: Vec<String> = caio.get().into_iter().filter_map(|node| node.name).collect();
    names.sort();
    println!("caio knows {} and reads {}", names.join(", "), colour(&mut caio)?);

    caio.stop();
    let version = ana.publish("colour", "blue")?;
    // A change takes a moment to reach the others.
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
