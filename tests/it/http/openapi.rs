//! Tests the API documentation that a node serves. Its schemas are checked against real responses by `.ci/openapi`.

use serde_json::json;

use crate::support::farm::TestMaster;
use crate::support::web::{get, post};

#[test]
fn the_page_and_everything_that_it_links_to_come_from_the_node() {
    let master = TestMaster::start(&[]);
    let page = get(master.node.port, "/docs");
    assert!(page.field("content-security-policy").unwrap().contains("script-src 'self';"));
    assert_eq!(get(master.node.port, "/redoc").body, page.body);
    let links = ["href=\"", "src=\""].into_iter().flat_map(|attribute| page.text().split(attribute).skip(1));
    let links: Vec<&str> = links.map(|rest| rest.split('"').next().unwrap()).collect();
    assert!(links.contains(&"/assets/docs.js"), "{links:?}");
    for link in links {
        assert!(link.starts_with('/') && get(master.node.port, link).status == 200, "{link}");
    }
}

#[test]
fn the_example_of_each_operation_is_a_valid_request() {
    let master = TestMaster::start(&[]);
    let document = get(master.node.port, "/openapi.json").json();
    let mut successes = 0;
    for (path, item) in document["paths"].as_object().unwrap() {
        // Skip /register, because the node would start polling the address in the example.
        let Some(operation) = item.get("post").filter(|_| path != "/register") else { continue };
        let target = path.replace("{service}/{method}", "system/echo").replace("{set}", "example");
        let reply =
            post(master.node.port, &target, &operation["requestBody"]["content"]["application/json"]["example"]);
        assert_ne!(reply.status, 400, "{path}: {}", reply.text());
        assert_ne!(operation["responses"][reply.status.to_string()], json!(null), "{path}: {}", reply.line);
        successes += usize::from(reply.status < 300);
    }
    assert!(successes >= 15, "{successes}");
}
