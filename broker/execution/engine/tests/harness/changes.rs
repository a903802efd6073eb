//! Single changes by the operator. The engine's unit tests and the simulation include this file too.

use logmill_engine::{
    Binding, BindingEnds, Command, Engine, Error, Outcome, OwnerConnection, Principal,
    QueueDeclaration, QueueState, RemoveIf,
};
use logmill_model::{DeploymentName, PolicyChange, TopicName};
use logmill_wire::{ChangeReport, DeployRequest, Deployed, Mode, ops};

pub(crate) trait Changes {
    fn engine(&self) -> &Engine;

    /// Accepts impacts only if the command is confirmed.
    async fn change(&self, command: impl Into<Command>) -> Result<ChangeReport, Error> {
        Ok(self
            .engine()
            .executor()
            .apply_one(&Principal::Operator, command, Mode::default())
            .await?
            .report)
    }

    async fn force(&self, command: impl Into<Command>) -> Result<Outcome, Error> {
        self.engine().executor().apply_one(&Principal::Operator, command, Mode::Force).await
    }

    async fn dry_run(&self, command: impl Into<Command>) -> Result<ChangeReport, Error> {
        Ok(self
            .engine()
            .executor()
            .apply_one(&Principal::Operator, command, Mode::DryRun)
            .await?
            .report)
    }

    async fn deploy(&self, request: DeployRequest) -> Result<Deployed, Error> {
        Ok(*self
            .change(ops::ModuleDeploy(request.into()))
            .await?
            .deployed
            .expect("it has a version"))
    }

    async fn pause(&self, name: &DeploymentName) -> Result<(), Error> {
        self.change(ops::ModulePause { name: name.clone() }).await.map(drop)
    }

    async fn resume(&self, name: &DeploymentName) -> Result<(), Error> {
        self.change(ops::ModuleResume { name: name.clone(), skip_lost: false, owner: None })
            .await
            .map(drop)
    }

    async fn delete(&self, name: &DeploymentName) -> Result<Outcome, Error> {
        self.force(ops::ModuleDelete { name: name.clone(), owner: None, discards_messages: false })
            .await
    }

    async fn alter_topic(&self, topic: &TopicName, change: &PolicyChange) -> Result<(), Error> {
        self.force(ops::TopicAlter { change: *change, ..ops::TopicAlter::new(topic.clone()) })
            .await
            .map(drop)
    }

    async fn delete_topic(&self, topic: &TopicName) -> Result<(), Error> {
        self.force(ops::TopicDelete { topic: topic.clone(), owner: None }).await.map(drop)
    }

    async fn remove_topic(&self, topic: TopicName, if_unused: bool) -> Result<Outcome, Error> {
        self.force(Command::RemoveTopic { topic, if_unused }).await
    }

    async fn declare_queue(
        &self,
        declaration: QueueDeclaration,
        connection: Option<&OwnerConnection>,
    ) -> Result<QueueState, Error> {
        let name = declaration.name.clone();
        self.engine().executor().delete_if_ended(&name).await?;
        let report = self
            .change(Command::DeclareQueue(declaration.into(), connection.map(OwnerConnection::id)))
            .await?;
        Ok(QueueState {
            is_created: !report.exists,
            ..self.engine().queues().state(&name, connection)?
        })
    }

    async fn remove_queue(&self, name: DeploymentName, only: RemoveIf) -> Result<Outcome, Error> {
        self.force(Command::RemoveQueue(name, only, None)).await
    }

    /// Returns whether the binding is new.
    async fn bind(&self, binding: Binding, ends: BindingEnds) -> Result<bool, Error> {
        Ok(!self.change(Command::Bind(binding.into(), ends.into(), None)).await?.exists)
    }
}

impl Changes for Engine {
    fn engine(&self) -> &Engine {
        self
    }
}
