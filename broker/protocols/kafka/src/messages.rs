//! Message schemas from the Kafka protocol specification. Unused fields are decoded and ignored.
//!
//! A range in brackets after a field's name gives the API versions that have the field.

use bytes::Bytes;

use crate::codec::messages;

messages! {
    ApiVersionsResponse { error: i16, apis: Vec<ApiVersion>, throttle_ms [1..]: i32, }
    ApiVersion { key: i16, min: i16, max: i16, }

    MetadataRequest {
        topics: Option<Vec<MetadataRequestTopic>>, creates [4..]: bool, cluster_operations [8..=10]: bool,
        topic_operations [8..]: bool,
    }
    MetadataRequestTopic { id [10..]: u128, name: Option<String>, }
    MetadataResponse {
        throttle_ms [3..]: i32, brokers: Vec<Node>, cluster [2..]: Option<String>, controller [1..]: i32,
        topics: Vec<TopicMetadata>, operations [8..=10]: i32,
    }
    Node { id: i32, host: String, port: i32, rack [1..]: Option<String>, }
    TopicMetadata {
        error: i16, name: Option<String>, id [10..]: u128, is_internal [1..]: bool,
        partitions: Vec<PartitionMetadata>, operations [8..]: i32,
    }
    PartitionMetadata {
        error: i16, partition: i32, leader: i32, leader_epoch [7..]: i32, replicas: Vec<i32>, in_sync: Vec<i32>,
        offline [5..]: Vec<i32>,
    }

    ProduceRequest { transaction [3..]: Option<String>, acks: i16, timeout_ms: i32, topics: Vec<ProduceTopic>, }
    ProduceTopic { name: String, partitions: Vec<ProducePartition>, }
    ProducePartition { partition: i32, records: Option<Bytes>, }
    ProduceResponse { topics: Vec<ProducedTopic>, throttle_ms [1..]: i32, }
    ProducedTopic { name: String, partitions: Vec<ProducedPartition>, }
    ProducedPartition {
        partition: i32, error: i16, base_offset: i64, append_ts [2..]: i64, start [5..]: i64,
        record_errors [8..]: Vec<RecordError>, text [8..]: Option<String>,
    }
    RecordError { index: i32, text: Option<String>, }

    FetchRequest {
        replica: i32, max_wait_ms: i32, min_bytes: i32, max_bytes: i32, isolation: i8, session [7..]: i32,
        session_epoch [7..]: i32, topics: Vec<FetchTopic>, forgotten [7..]: Vec<ForgottenTopic>, rack [11..]: String,
    }
    FetchTopic { name: String, partitions: Vec<FetchPartition>, }
    FetchPartition {
        partition: i32, leader_epoch [9..]: i32, offset: i64, last_epoch [12..]: i32, start [5..]: i64, max_bytes: i32,
    }
    ForgottenTopic { name: String, partitions: Vec<i32>, }
    FetchResponse {
        throttle_ms: i32, error [7..]: i16, session [7..]: i32, topics: Vec<FetchedTopic>,
    }
    FetchedTopic { name: String, partitions: Vec<FetchedPartition>, }
    FetchedPartition {
        partition: i32, error: i16, end: i64, stable_end: i64, start [5..]: i64, aborted: Option<Vec<AbortedTransaction>>,
        preferred_replica [11..]: i32, records: Option<Bytes>,
    }
    AbortedTransaction { producer: i64, first_offset: i64, }

    ListOffsetsRequest { replica: i32, isolation [2..]: i8, topics: Vec<ListOffsetsTopic>, }
    ListOffsetsTopic { name: String, partitions: Vec<ListOffsetsPartition>, }
    ListOffsetsPartition { partition: i32, leader_epoch [4..]: i32, time: i64, }
    ListOffsetsResponse { throttle_ms [2..]: i32, topics: Vec<ListedTopic>, }
    ListedTopic { name: String, partitions: Vec<ListedPartition>, }
    ListedPartition { partition: i32, error: i16, time: i64, offset: i64, leader_epoch [4..]: i32, }

    FindCoordinatorRequest { key: String, kind [1..]: i8, }
    FindCoordinatorResponse {
        throttle_ms [1..]: i32, error: i16, text [1..]: Option<String>, id: i32, host: String, port: i32,
    }

    JoinGroupRequest {
        group: String, session_ms: i32, rebalance_ms [1..]: i32, member: String, instance [5..]: Option<String>,
        protocol_type: String, protocols: Vec<JoinProtocol>, reason [8..]: Option<String>,
    }
    JoinProtocol { name: String, metadata: Bytes, }
    JoinGroupResponse {
        throttle_ms [2..]: i32, error: i16, generation: i32, protocol_type [7..]: Option<String>, protocol: String,
        leader: String, skip_assignment [9..]: bool, member: String, members: Vec<JoinedMember>,
    }
    JoinedMember { id: String, instance [5..]: Option<String>, metadata: Bytes, }

    SyncGroupRequest {
        group: String, generation: i32, member: String, instance [3..]: Option<String>,
        protocol_type [5..]: Option<String>, protocol [5..]: Option<String>, assignments: Vec<Assignment>,
    }
    Assignment { member: String, assignment: Bytes, }
    SyncGroupResponse {
        throttle_ms [1..]: i32, error: i16, protocol_type [5..]: Option<String>, protocol [5..]: Option<String>,
        assignment: Bytes,
    }

    HeartbeatRequest { group: String, generation: i32, member: String, instance [3..]: Option<String>, }
    HeartbeatResponse { throttle_ms [1..]: i32, error: i16, }

    LeaveGroupRequest { group: String, member [..=2]: String, members [3..]: Vec<LeavingMember>, }
    LeavingMember { member: String, instance: Option<String>, }
    LeaveGroupResponse { throttle_ms [1..]: i32, error: i16, members [3..]: Vec<LeftMember>, }
    LeftMember { member: String, instance: Option<String>, error: i16, }

    OffsetCommitRequest {
        group: String, generation [1..]: i32, member [1..]: String, instance [7..]: Option<String>,
        retention_ms [2..=4]: i64, topics: Vec<OffsetCommitTopic>,
    }
    OffsetCommitTopic { name: String, partitions: Vec<OffsetCommitPartition>, }
    OffsetCommitPartition {
        partition: i32, offset: i64, leader_epoch [6..]: i32, commit_ts [1..=1]: i64, metadata: Option<String>,
    }
    OffsetCommitResponse { throttle_ms [3..]: i32, topics: Vec<TopicResult>, }
    TopicResult { name: String, partitions: Vec<PartitionResult>, }
    PartitionResult { partition: i32, error: i16, }

    OffsetFetchRequest { group: String, topics: Option<Vec<TopicPartitions>>, requires_stable [7..]: bool, }
    TopicPartitions { name: String, partitions: Vec<i32>, }
    OffsetFetchResponse { throttle_ms [3..]: i32, topics: Vec<OffsetFetchedTopic>, error [2..]: i16, }
    OffsetFetchedTopic { name: String, partitions: Vec<OffsetFetchedPartition>, }
    OffsetFetchedPartition {
        partition: i32, offset: i64, leader_epoch [5..]: i32, metadata: Option<String>, error: i16,
    }

    OffsetDeleteRequest { group: String, topics: Vec<OffsetDeleteTopic>, }
    OffsetDeleteTopic { name: String, partitions: Vec<i32>, }
    OffsetDeleteResponse { error: i16, throttle_ms: i32, topics: Vec<TopicResult>, }

    DescribeGroupsRequest { groups: Vec<String>, operations [3..]: bool, }
    DescribeGroupsResponse { throttle_ms [1..]: i32, groups: Vec<DescribedGroup>, }
    DescribedGroup {
        error: i16, group: String, state: String, protocol_type: String, protocol: String,
        members: Vec<DescribedMember>, operations [3..]: i32,
    }
    DescribedMember {
        id: String, instance [4..]: Option<String>, client: String, host: String, metadata: Bytes, assignment: Bytes,
    }
    ListGroupsRequest { states [4..]: Vec<String>, kinds [5..]: Vec<String>, }
    ListGroupsResponse { throttle_ms [1..]: i32, error: i16, groups: Vec<ListedGroup>, }
    ListedGroup { group: String, protocol_type: String, state [4..]: String, kind [5..]: String, }
    DeleteGroupsRequest { groups: Vec<String>, }
    DeleteGroupsResponse { throttle_ms: i32, groups: Vec<GroupResult>, }
    GroupResult { group: String, error: i16, }

    InitProducerIdRequest {
        transaction: Option<String>, timeout_ms: i32, producer [3..]: i64, epoch [3..]: i16,
    }
    InitProducerIdResponse { throttle_ms: i32, error: i16, producer: i64, epoch: i16, }

    AddPartitionsToTxnRequest { transaction: String, producer: i64, epoch: i16, topics: Vec<TopicPartitions>, }
    AddPartitionsToTxnResponse { throttle_ms: i32, topics: Vec<TopicResult>, }
    AddOffsetsToTxnRequest { transaction: String, producer: i64, epoch: i16, group: String, }
    EndTxnRequest { transaction: String, producer: i64, epoch: i16, commits: bool, }
    TransactionResponse { throttle_ms: i32, error: i16, }
    TxnOffsetCommitRequest {
        transaction: String, group: String, producer: i64, epoch: i16, generation [3..]: i32, member [3..]: String,
        instance [3..]: Option<String>, topics: Vec<TxnOffsetCommitTopic>,
    }
    TxnOffsetCommitTopic { name: String, partitions: Vec<TxnOffsetCommitPartition>, }
    TxnOffsetCommitPartition { partition: i32, offset: i64, leader_epoch [2..]: i32, metadata: Option<String>, }
    TxnOffsetCommitResponse { throttle_ms: i32, topics: Vec<TopicResult>, }

    DescribeProducersRequest { topics: Vec<TopicPartitions>, }
    DescribeProducersResponse { throttle_ms: i32, topics: Vec<TopicProducers>, }
    TopicProducers { name: String, partitions: Vec<PartitionProducers>, }
    PartitionProducers { partition: i32, error: i16, text: Option<String>, producers: Vec<ProducerState>, }
    ProducerState {
        id: i64, epoch: i32, last_sequence: i32, last_time: i64, coordinator_epoch: i32, transaction_start: i64,
    }
    DescribeTransactionsRequest { ids: Vec<String>, }
    DescribeTransactionsResponse { throttle_ms: i32, transactions: Vec<DescribedTransaction>, }
    DescribedTransaction {
        error: i16, id: String, state: String, timeout_ms: i32, start_time: i64, producer: i64, epoch: i16,
        topics: Vec<TopicPartitions>,
    }
    ListTransactionsRequest { states: Vec<String>, producers: Vec<i64>, older_than_ms [1..]: i64, }
    ListTransactionsResponse {
        throttle_ms: i32, error: i16, unknown_states: Vec<String>, transactions: Vec<ListedTransaction>,
    }
    ListedTransaction { id: String, producer: i64, state: String, }

    SaslHandshakeRequest { mechanism: String, }
    SaslHandshakeResponse { error: i16, mechanisms: Vec<String>, }
    SaslAuthenticateRequest { credentials: Bytes, }
    SaslAuthenticateResponse {
        error: i16, text: Option<String>, auth_bytes: Bytes, lifetime_ms [1..]: i64,
    }

    CreateTopicsRequest { topics: Vec<CreateTopic>, timeout_ms: i32, is_dry_run [1..]: bool, }
    CreateTopic {
        name: String, partitions: i32, replicas: i16, assignments: Vec<PartitionAssignment>, configs: Vec<ConfigValue>,
    }
    PartitionAssignment { partition: i32, brokers: Vec<i32>, }
    ConfigValue { name: String, value: Option<String>, }
    CreateTopicsResponse { throttle_ms [2..]: i32, topics: Vec<CreatedTopic>, }
    CreatedTopic {
        name: String, id [7..]: u128, error: i16, text [1..]: Option<String>, partitions [5..]: i32,
        replicas [5..]: i16, configs [5..]: Option<Vec<CreatedConfig>>,
    }
    CreatedConfig { name: String, value: Option<String>, is_read_only: bool, source: i8, is_sensitive: bool, }

    DeleteTopicsRequest { topics [6..]: Vec<DeleteTopic>, names [..=5]: Vec<String>, timeout_ms: i32, }
    DeleteTopic { name: Option<String>, id: u128, }
    DeleteTopicsResponse { throttle_ms [1..]: i32, topics: Vec<DeletedTopic>, }
    DeletedTopic { name: Option<String>, id [6..]: u128, error: i16, text [5..]: Option<String>, }

    DeleteRecordsRequest { topics: Vec<DeleteRecordsTopic>, timeout_ms: i32, }
    DeleteRecordsTopic { name: String, partitions: Vec<DeleteRecordsPartition>, }
    DeleteRecordsPartition { partition: i32, offset: i64, }
    DeleteRecordsResponse { throttle_ms: i32, topics: Vec<TrimmedTopic>, }
    TrimmedTopic { name: String, partitions: Vec<TrimmedPartition>, }
    TrimmedPartition { partition: i32, start: i64, error: i16, }

    CreatePartitionsRequest { topics: Vec<CreatePartitionsTopic>, timeout_ms: i32, is_dry_run: bool, }
    CreatePartitionsTopic { name: String, partitions: i32, assignments: Option<Vec<BrokerIds>>, }
    BrokerIds { brokers: Vec<i32>, }
    CreatePartitionsResponse { throttle_ms: i32, topics: Vec<PartitionsResult>, }
    PartitionsResult { name: String, error: i16, text: Option<String>, }

    DescribeConfigsRequest {
        resources: Vec<ConfigResource>, synonyms [1..]: bool, documentation [3..]: bool,
    }
    ConfigResource { kind: i8, name: String, keys: Option<Vec<String>>, }
    DescribeConfigsResponse { throttle_ms: i32, resources: Vec<DescribedResource>, }
    DescribedResource {
        error: i16, text: Option<String>, kind: i8, name: String, configs: Vec<DescribedConfig>,
    }
    DescribedConfig {
        name: String, value: Option<String>, is_read_only: bool, is_default [..=0]: bool, source [1..]: i8,
        is_sensitive: bool, synonyms [1..]: Vec<ConfigSynonym>, kind [3..]: i8, documentation [3..]: Option<String>,
    }
    ConfigSynonym { name: String, value: Option<String>, source: i8, }
    AlterConfigsRequest { resources: Vec<AlteredResource>, is_dry_run: bool, }
    AlteredResource { kind: i8, name: String, configs: Vec<ConfigValue>, }
    AlterConfigsResponse { throttle_ms: i32, resources: Vec<ResourceResult>, }
    ResourceResult { error: i16, text: Option<String>, kind: i8, name: String, }
    IncrementalAlterConfigsRequest { resources: Vec<IncrementalResource>, is_dry_run: bool, }
    IncrementalResource { kind: i8, name: String, configs: Vec<ConfigOperation>, }
    ConfigOperation { name: String, operation: i8, value: Option<String>, }

    DescribeLogDirsRequest { topics: Option<Vec<TopicPartitions>>, }
    DescribeLogDirsResponse { throttle_ms: i32, error [3..]: i16, dirs: Vec<LogDir>, }
    LogDir {
        error: i16, path: String, topics: Vec<LogDirTopic>, total_bytes [4..]: i64, usable_bytes [4..]: i64,
    }
    LogDirTopic { name: String, partitions: Vec<LogDirPartition>, }
    LogDirPartition { partition: i32, bytes: i64, lag: i64, is_future: bool, }

    /// The request of DescribeAcls, and an element of CreateAcls and DeleteAcls.
    AclFilter {
        resource: i8, name: Option<String>, pattern_type: i8, principal: Option<String>, host: Option<String>,
        operation: i8, permission: i8,
    }
    DescribeAclsResponse { throttle_ms: i32, error: i16, text: Option<String>, resources: Vec<AclResource>, }
    AclResource { resource: i8, name: String, pattern_type: i8, acls: Vec<Acl>, }
    Acl { principal: String, host: String, operation: i8, permission: i8, }
    AlterAclsRequest { acls: Vec<AclFilter>, }
    CreateAclsResponse { throttle_ms: i32, results: Vec<CreatedAcl>, }
    CreatedAcl { error: i16, text: Option<String>, }
    DeleteAclsResponse { throttle_ms: i32, results: Vec<DeletedAcls>, }
    /// The result of one filter of DeleteAcls. `deleted` is always empty, so its elements have no
    /// schema here.
    DeletedAcls { error: i16, text: Option<String>, deleted: Vec<i8>, }

    ConsumerGroupHeartbeatRequest {
        group: String, member: String, epoch: i32, instance: Option<String>, rack: Option<String>, rebalance_ms: i32,
        topics: Option<Vec<String>>, regex [1..]: Option<String>, assignor: Option<String>,
        owned: Option<Vec<OwnedPartitions>>,
    }
    OwnedPartitions { topic: u128, partitions: Vec<i32>, }
    /// The response to ConsumerGroupHeartbeat. `assignment` is always null, which is encoded as one
    /// byte.
    ConsumerGroupHeartbeatResponse {
        throttle_ms: i32, error: i16, text: Option<String>, member: Option<String>, epoch: i32, interval_ms: i32,
        assignment: i8,
    }
    ConsumerGroupDescribeRequest { groups: Vec<String>, operations: bool, }
    ConsumerGroupDescribeResponse { throttle_ms: i32, groups: Vec<ConsumerGroup>, }
    /// A group in the response to ConsumerGroupDescribe. `members` is always empty, so its elements
    /// have no schema here.
    ConsumerGroup {
        error: i16, text: Option<String>, group: String, state: String, epoch: i32, assignment_epoch: i32,
        assignor: String, members: Vec<i8>, operations: i32,
    }

    DescribeClusterRequest { operations: bool, }
    DescribeClusterResponse {
        throttle_ms: i32, error: i16, text: Option<String>, cluster: String, controller: i32,
        brokers: Vec<ClusterNode>, operations: i32,
    }
    ClusterNode { id: i32, host: String, port: i32, rack: Option<String>, }
}
