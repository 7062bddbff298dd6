//! The Kafka error codes that this broker returns.

/// No error.
pub const NONE: i16 = 0;
/// An error that no other code describes.
pub const UNKNOWN_SERVER_ERROR: i16 = -1;
/// The offset is below the log start offset or above the log end offset.
pub const OFFSET_OUT_OF_RANGE: i16 = 1;
/// A batch failed its CRC check or has an invalid size.
pub const CORRUPT_MESSAGE: i16 = 2;
/// No such topic, or the topic has no such partition.
pub const UNKNOWN_TOPIC_OR_PARTITION: i16 = 3;
/// The partition has no leader.
pub const LEADER_NOT_AVAILABLE: i16 = 5;
/// This broker or shard does not lead the partition.
pub const NOT_LEADER_OR_FOLLOWER: i16 = 6;
/// The request did not complete within its timeout.
pub const REQUEST_TIMED_OUT: i16 = 7;
/// This broker has no replica of the partition.
pub const REPLICA_NOT_AVAILABLE: i16 = 9;
/// A batch is larger than `max.message.bytes`.
pub const MESSAGE_TOO_LARGE: i16 = 10;
/// The coordinator is still loading its state.
pub const COORDINATOR_LOAD_IN_PROGRESS: i16 = 14;
/// The coordinator is temporarily unavailable.
pub const COORDINATOR_NOT_AVAILABLE: i16 = 15;
/// Another shard or broker is the coordinator.
pub const NOT_COORDINATOR: i16 = 16;
/// The topic name is invalid.
pub const INVALID_TOPIC_EXCEPTION: i16 = 17;
/// The ISR is smaller than `min.insync.replicas`, or transaction verification is temporarily
/// unavailable.
pub const NOT_ENOUGH_REPLICAS: i16 = 19;
/// The ISR shrank below `min.insync.replicas` after the batch was appended.
pub const NOT_ENOUGH_REPLICAS_AFTER_APPEND: i16 = 20;
/// `acks` is not -1, 0 or 1.
pub const INVALID_REQUIRED_ACKS: i16 = 21;
/// The principal is not authorized for the topic, whether or not it exists.
pub const TOPIC_AUTHORIZATION_FAILED: i16 = 29;
/// The principal is not authorized for the group.
pub const GROUP_AUTHORIZATION_FAILED: i16 = 30;
/// The principal is not authorized for the cluster operation.
pub const CLUSTER_AUTHORIZATION_FAILED: i16 = 31;
/// A record's timestamp is outside what the topic allows.
pub const INVALID_TIMESTAMP: i16 = 32;
/// The SASL mechanism is not enabled.
pub const UNSUPPORTED_SASL_MECHANISM: i16 = 33;
/// The request is not valid in the current SASL state.
pub const ILLEGAL_SASL_STATE: i16 = 34;
/// The API is known, but this version or use of it is unsupported.
pub const UNSUPPORTED_VERSION: i16 = 35;
/// The topic already exists.
pub const TOPIC_ALREADY_EXISTS: i16 = 36;
/// The partition count is invalid.
pub const INVALID_PARTITIONS: i16 = 37;
/// The replication factor is invalid or unsupported.
pub const INVALID_REPLICATION_FACTOR: i16 = 38;
/// The manual replica assignment is invalid or unsupported.
pub const INVALID_REPLICA_ASSIGNMENT: i16 = 39;
/// A configuration name or value is invalid.
pub const INVALID_CONFIG: i16 = 40;
/// This node is not the active controller.
pub const NOT_CONTROLLER: i16 = 41;
/// The request is malformed or inconsistent.
pub const INVALID_REQUEST: i16 = 42;
/// The message format does not support the requested operation.
pub const UNSUPPORTED_FOR_MESSAGE_FORMAT: i16 = 43;
/// The request exceeds a limit of the broker.
pub const POLICY_VIOLATION: i16 = 44;
/// The batch's sequence number does not follow the producer's last one.
pub const OUT_OF_ORDER_SEQUENCE_NUMBER: i16 = 45;
/// The batch is a duplicate that is too old for its offset to be known.
pub const DUPLICATE_SEQUENCE_NUMBER: i16 = 46;
/// The producer's epoch is older than one already seen.
pub const INVALID_PRODUCER_EPOCH: i16 = 47;
/// The operation is not valid in the transaction's current state.
pub const INVALID_TXN_STATE: i16 = 48;
/// The transactional ID is assigned to a different producer ID.
pub const INVALID_PRODUCER_ID_MAPPING: i16 = 49;
/// A transaction marker came from a coordinator with a stale epoch.
pub const TRANSACTION_COORDINATOR_FENCED: i16 = 52;
/// The principal is not authorized for the transactional ID. All clients treat this as fatal.
pub const TRANSACTIONAL_ID_AUTHORIZATION_FAILED: i16 = 53;
/// No authorizer is configured.
pub const SECURITY_DISABLED: i16 = 54;
/// The operation was skipped because another part of the request was rejected.
pub const OPERATION_NOT_ATTEMPTED: i16 = 55;
/// The disk failed or is full, or the partition is offline.
pub const KAFKA_STORAGE_ERROR: i16 = 56;
/// The broker has no such log directory.
pub const LOG_DIR_NOT_FOUND: i16 = 57;
/// SASL authentication failed.
pub const SASL_AUTHENTICATION_FAILED: i16 = 58;
/// Delegation tokens are disabled because no secret key is configured.
pub const DELEGATION_TOKEN_AUTH_DISABLED: i16 = 61;
/// The delegation token does not exist.
pub const DELEGATION_TOKEN_NOT_FOUND: i16 = 62;
/// The delegation token belongs to another principal.
pub const DELEGATION_TOKEN_OWNER_MISMATCH: i16 = 63;
/// Delegation token requests are not allowed on connections that are unauthenticated or
/// authenticated with a token.
pub const DELEGATION_TOKEN_REQUEST_NOT_ALLOWED: i16 = 64;
/// The principal is not authorized to manage other users' delegation tokens.
pub const DELEGATION_TOKEN_AUTHORIZATION_FAILED: i16 = 65;
/// The delegation token has expired.
pub const DELEGATION_TOKEN_EXPIRED: i16 = 66;
/// The principal type is not `User`.
pub const INVALID_PRINCIPAL_TYPE: i16 = 67;
/// The fetch session is unknown or was evicted.
pub const FETCH_SESSION_ID_NOT_FOUND: i16 = 70;
/// The fetch session epoch is not the expected one.
pub const INVALID_FETCH_SESSION_EPOCH: i16 = 71;
/// The leader has no listener with the name of the one that received the request.
pub const LISTENER_NOT_FOUND: i16 = 72;
/// `delete.topic.enable` is false.
pub const TOPIC_DELETION_DISABLED: i16 = 73;
/// The client's leader epoch is older than the broker's.
pub const FENCED_LEADER_EPOCH: i16 = 74;
/// The client's leader epoch is newer than the broker's.
pub const UNKNOWN_LEADER_EPOCH: i16 = 75;
/// The codec is unknown or not allowed in this request version.
pub const UNSUPPORTED_COMPRESSION_TYPE: i16 = 76;
/// The broker epoch is not that of the current registration.
pub const STALE_BROKER_EPOCH: i16 = 77;
/// The high watermark has not caught up yet, after an election or on a follower.
pub const OFFSET_NOT_AVAILABLE: i16 = 78;
/// The preferred replica is not in the ISR or not active.
pub const PREFERRED_LEADER_NOT_AVAILABLE: i16 = 80;
/// No replica can be elected.
pub const ELIGIBLE_LEADERS_NOT_AVAILABLE: i16 = 83;
/// The partition already has the leader that the election would choose.
pub const ELECTION_NOT_NEEDED: i16 = 84;
/// There is no reassignment to cancel.
pub const NO_REASSIGNMENT_IN_PROGRESS: i16 = 85;
/// A record violates the record format.
pub const INVALID_RECORD: i16 = 87;
/// A quota is exhausted; the client should retry later.
pub const THROTTLING_QUOTA_EXCEEDED: i16 = 89;
/// The named resource does not exist.
pub const RESOURCE_NOT_FOUND: i16 = 91;
/// The request names a resource twice.
pub const DUPLICATE_RESOURCE: i16 = 92;
/// A SCRAM credential is too weak or has no user name.
pub const UNACCEPTABLE_CREDENTIAL: i16 = 93;
/// The partition epoch is stale, or the feature level is unsupported.
pub const INVALID_UPDATE_VERSION: i16 = 95;
/// No topic has this id.
pub const UNKNOWN_TOPIC_ID: i16 = 100;
/// Another live process has this node ID.
pub const DUPLICATE_BROKER_REGISTRATION: i16 = 101;
/// No broker has this ID.
pub const BROKER_ID_NOT_REGISTERED: i16 = 102;
/// The topic that the fetch session knew by this ID was replaced by another with the same name.
pub const INCONSISTENT_TOPIC_ID: i16 = 103;
/// The request names another cluster.
pub const INCONSISTENT_CLUSTER_ID: i16 = 104;
/// The fetch session was created with topic names and used with topic IDs, or vice versa.
pub const FETCH_SESSION_TOPIC_ID_ERROR: i16 = 106;
/// The proposed ISR has a member that may not join it.
pub const INELIGIBLE_REPLICA: i16 = 107;
/// A follower's fetch offset exists only in tiered storage.
pub const OFFSET_MOVED_TO_TIERED_STORAGE: i16 = 109;
/// The broker's registration is malformed or unsupported.
pub const INVALID_REGISTRATION: i16 = 119;
/// The node is a voter already.
pub const DUPLICATE_VOTER: i16 = 126;
/// The node is not a voter.
pub const VOTER_NOT_FOUND: i16 = 127;
/// The client has reached another broker than it expected, and must use its bootstrap servers.
pub const REBOOTSTRAP_REQUIRED: i16 = 129;
/// No controller has this ID.
pub const CONTROLLER_ID_NOT_REGISTERED: i16 = 136;
