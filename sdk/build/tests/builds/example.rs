//! Builds the modules of the example that README starts with.

use std::path::{Path, PathBuf};

use logmill_build::{Options, Project, World, build_module};

fn example() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples/github-triage")
}

#[test]
fn every_module_of_the_example_becomes_a_component_of_its_world() {
    let project = Project::load(&example()).unwrap();
    let options = Options { may_install: &crate::announce_installation, ..Options::default() };
    let built: Vec<_> = project
        .modules
        .iter()
        .map(|module| {
            let built = build_module(module, &options).unwrap();
            assert!(built.bytes < 160 * 1024, "{}: {} bytes", module.name, built.bytes);
            (module.name.as_str(), built.worlds)
        })
        .collect();
    assert_eq!(
        built,
        [
            ("route", vec![World::Router]),
            ("triage", vec![World::Consumer]),
            ("opened", vec![World::Filter]),
        ]
    );
}

#[test]
fn the_examples_files_exist_and_its_topics_match() {
    let project = Project::load(&example()).unwrap();
    let input = project.input.as_ref().unwrap();
    let lines = std::fs::read_to_string(&input.file).unwrap().lines().count();
    assert_eq!((lines, input.topic.as_str()), (329, "github.events"));
    let [route, triage, ..] = &project.modules[..] else { unreachable!("it has three") };
    assert!(triage.expect.as_ref().unwrap().exists());
    let routed = route.deploy.out.as_ref().unwrap();
    for topic in triage.deploy.on.as_ref().unwrap() {
        let is_routed = routed.iter().any(|grant| grant.alias.is_none() && grant.topic == *topic);
        assert!(is_routed, "nothing is routed to {topic}");
    }
}
