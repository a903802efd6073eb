//! The parameters and results of operations, one file per resource. Field names are those of the
//! wire format and of the CLI's JSON, so renaming a field changes both.

mod audit;
mod cluster;
mod dead_letter_status;
mod deploy;
mod describe;
mod erasure;
mod group;
mod merge;
mod module_state;
mod outgoing_webhook;
mod plan;
mod problem;
mod queue;
mod record_json;
mod replay;
mod reset;
mod schedule;
mod secrets;
mod timeline;
mod trace;
mod version;

pub use audit::{AuditEntry, AuditQuery, Protocol};
pub use cluster::{BrokerDescription, ClusterDescription, DeadBrokerDescription};
pub use dead_letter_status::{
    DeadLetterEdit, DeadLetterStatus, DeadLetterSummary, DeadLettersMarked, DeadLettersPage,
    SkippedDeadLetters,
};
pub use deploy::{ComponentChunk, DeployRequest, Deployed, SettingChange, StartOffset};
pub use describe::{
    BackupProgress, BackupStatus, BrokerStatus, BudgetUsage, CallsDescription, ClockJump,
    DeploymentDescription, DeploymentStatus, ExpressionFailures, ForwardingQueue, HistoryHold,
    LaneDescription, LaneState, LostOffsets, MalformedShare, ModuleLogLine, OpenTransaction,
    PartitionDescription, RequestsDescription, RetentionHold, SkippedLane, StreamLaneDescription,
    TaskPanics, TopicDescription, UnconfirmedClock, WaitingCall, WaitingReplay,
};
pub use erasure::{
    CleanProgress, CompletedPass, DeletionStatus, ErasedModule, ErasedTopic, ErasureId,
    ErasurePhase, ErasureReport, ErasureRequest, ErasureStatus, FailedPass, RemainingTopic,
    RunningPass,
};
pub use group::{
    GroupAssignment, GroupDescription, GroupMember, GroupPartition, GroupPoll, GroupReset,
    GroupState, MovedOffset, TopicPartition,
};
pub use module_state::{
    InvalidSourceOffset, SourceOffset, StateJson, StateLane, StatePage, StateRequest, StateValue,
};
pub use outgoing_webhook::{AlterWebhook, CreateWebhook, WebhookHeader, WebhookSecret};
pub use plan::{Change, ChangeReport, Impact, ImpactKey, ImpactKind, Mode, TopicSpec};
pub use problem::{Problem, ProblemKind};
pub use queue::{
    Disposition, LeaseDescription, LeaseId, LeasedRecords, QueuePoll, QueueReply, SettleOutcome,
};
pub use record_json::{BytesJson, RecordJson, record_from_json};
pub use replay::{
    DifferenceKind, Downstream, KeptExamples, OutputPair, OutputsChange, PipelineProgress,
    PipelineStage, ReaderKind, RepairChoices, RepairCounts, RepairImpact, RepairRemainder,
    RepairSummary, ReplayBaseline, ReplayChange, ReplayCounts, ReplayDescription, ReplayDifference,
    ReplayId, ReplayMode, ReplayOutcome, ReplayOutput, ReplayPartition, ReplayRemoval,
    ReplayRequest, ReplayState, ReplayTimer, ReplayVerdict, ReplayVerdicts, SkipReason,
    SkippedRecords, StageInput, StageObstacle, StageReport, StageResult, StageStatus,
    StateDifference, StillFailing, VersionStart,
};
pub use reset::{MovedLane, ResetRequest};
pub use schedule::{
    CronDescription, CronEntry, DelayedRecord, ScheduleDescription, ScheduleRequest, SchedulesPage,
    SkippedRuns,
};
pub use secrets::SecretsKeyUse;
pub use timeline::{
    TimelineCause, TimelineChange, TimelineEvent, TimelineFailure, TimelineKind, TimelineOmission,
    TimelinePage, TimelineQuery, TimelineValue, TimelineWriter,
};
pub use trace::{
    Decision, DecisionQuery, DecisionsPage, Trace, TracedAttempt, TracedCall, TracedCallResult,
    TracedCopy, TracedDecision, TracedForwarding, TracedOutput, TracedSource, TracedVerdict,
    Waiting,
};
pub use version::VersionDescription;
