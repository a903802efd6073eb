//! Uploads a component, deploys it as a consumer, and prints where it starts.
//!
//! ```text
//! $ cargo run -p logmill-example-clients --bin example-deploy -- shout.wasm orders loud
//! shout version 1 reads orders from partition 0, offset 100
//! ```
//!
//! Deploying again under the same name creates a new version, which continues where the previous
//! one stopped. The request is `complete`, so fields that are `None` get their defaults, and `from`
//! applies only to the first version.
#![expect(clippy::print_stdout, reason = "an example prints what it did")]

use std::path::PathBuf;

use anyhow::{Context, bail};
use logmill_client::{
    Client, ConnectOptions, DeployRequest, DeploymentPatch, OutputGrant, StartPosition, TopicName,
    World,
};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [file, source, output] = &arguments[..] else {
        bail!("wrong arguments; use example-deploy FILE.wasm SOURCE OUTPUT");
    };
    let file = PathBuf::from(file);
    let name = file.file_stem().and_then(|stem| stem.to_str()).context("the file has no name")?;
    let component =
        std::fs::read(&file).with_context(|| format!("failed to read {}", file.display()))?;
    let topic: TopicName = output.parse()?;

    let client = Client::connect(ConnectOptions::discover(None)?).await?;
    let module = client.admin().upload(component.into()).await?;
    let deployed = client
        .admin()
        .deploy(DeployRequest {
            world: Some(World::Consumer),
            patch: DeploymentPatch {
                on: Some(vec![source.parse()?]),
                out: Some(vec![OutputGrant { alias: None, topic }]),
                from: Some(StartPosition::Latest),
                max_attempts: Some(3),
                ..DeploymentPatch::default()
            },
            complete: true,
            ..DeployRequest::new(name.parse()?, module.digest)
        })
        .await?;

    for start in &deployed.start {
        let version = deployed.version;
        let topic = &start.topic;
        let partition = start.partition;
        let offset = start.offset;
        println!(
            "{name} version {version} reads {topic} from partition {partition}, offset {offset}"
        );
    }
    client.close().await;
    Ok(())
}
