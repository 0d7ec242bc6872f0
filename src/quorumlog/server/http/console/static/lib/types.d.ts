/** The children of an element. JSDoc cannot express a recursive type. */
export type Content = Node | string | false | null | undefined | readonly Content[];

// What the JSON API returns, as far as the console uses it. /v1/openapi.json has all of it.

export type Bytes = Uint8Array<ArrayBuffer>;

/** Per second, the newest last. */
export interface Rates {
  interval_s: number;
  records_in: number[];
  bytes_in: number[];
  records_out: number[];
  bytes_out: number[];
}

export interface ClusterNode {
  id: string;
  name: string;
  address: string;
  role: string;
  state: string;
  standing: string;
  version: string;
  rack: string;
  leads: number;
  replicas: number;
  replicas_in_sync: number | null;
  lag_records: number;
  presence: string;
  absent_since_ms: number;
  replacement: { stage: string; remaining_s: number; reason: string } | null;
  tls_mode: string;
  exposed: boolean;
  stored_bytes: number | null;
  disk_bytes: number | null;
  free_bytes: number | null;
  rates: Rates | null;
  workers: ClusterNode[];
}

export interface Cluster {
  cluster_id: string;
  node_id: string;
  leader: string | null;
  term: number;
  commit_index: number;
  has_majority: boolean;
  topics: number;
  partitions: number;
  partitions_without_leader: number;
  partitions_under_replicated: number | null;
  partitions_moving: number;
  partitions_unknown: number;
  nodes: ClusterNode[];
  problems: Problem[];
  restored: { cluster_id: string; backup_ms: number; restore_ms: number } | null;
}

export interface Problem {
  severity: string;
  message: string;
  action: string;
}

export interface Member {
  id: string;
  name: string;
  address: string;
  state: string;
  kind: string;
  difference: string | null;
}

export interface TopicSummary {
  name: string;
  id: string;
  kind: "topic" | "keyed" | "table" | "internal";
  partitions: number;
  replicas: number;
  partitions_without_leader: number;
  config: Record<string, string | number | boolean>;
  size_bytes: number | null;
  object_bytes: number | null;
  rates: Rates | null;
  kept_until_ms: number | null;
  warnings: string[];
}

export interface Partition {
  partition: number;
  leader: string | null;
  term: number;
  replicas: string[];
  wanted: string[];
  replica_states: { node: string; state: string; lag_records: number; reason: string }[];
  log_start_offset: number;
  high_watermark: number;
  exact: boolean;
  open_transaction: OpenTransaction | null;
}

export interface OpenTransaction {
  began_ms: number;
  waiting_records: number;
  transactional_id: string;
}

export interface Topic {
  name: string;
  id: string;
  replicas: number;
  partitions: Partition[];
  config: TopicSummary["config"];
  size_bytes: number | null;
  object_bytes: number | null;
  rates: Rates | null;
  warnings: string[];
}

export interface Consumer {
  name: string;
  kind: "consumer" | "queue" | "checkpoint";
  members: number | null;
  lag: number | null;
}

/** `value_bytes` is the size of a value that was cut. */
export interface Valued {
  value: Bytes | null;
  value_bytes?: number;
}

export interface LogRecord extends Valued {
  topic: string;
  partition: number;
  offset: number;
  timestamp_ms: number;
  event_time_ms?: number;
  key: Bytes | null;
  headers: Map<string, Bytes>;
  match?: Match;
}

/** Where a search has found its text, and the bytes around it. */
export interface Match {
  in: "key" | "value" | "headers";
  position: number;
  size_bytes: number;
  before: Bytes;
  text: Bytes;
  after: Bytes;
}

export interface RecordPage {
  records: LogRecord[];
  cursor: string;
  at_end: boolean;
  partitions: { partition: number; next: number; start: number; end: number }[];
}

export interface StreamEvent extends LogRecord {
  version: number;
}

export interface DeadLetter extends LogRecord {
  attempts: number;
  reason: string;
  dead_letter_offset: number;
  dead_letter_source?: string;
}

export interface Entry extends Valued {
  key: string;
  revision: number;
  created_revision: number;
  lease: number | null;
  expires_in_s: number | null;
  fencing_token: number | string | null;
}

export interface Change extends Valued {
  revision: number;
  timestamp_ms: number;
  is_deleted: boolean;
  is_expired: boolean;
}

export interface Lock {
  name: string;
  holders: { token: number | string; value: string }[];
  holder_count: number;
  waiting: number;
}

export interface GroupSummary {
  name: string;
  kind: "consumer" | "queue";
}

export interface GroupPartition {
  topic: string;
  partition: number;
  position: number;
  end: number;
  lag: number;
  lag_s: number;
  member: number | null;
  delivered: number;
  waiting: number;
  is_blocked: boolean;
  deleted: number;
  stuck: StuckRecord[];
}

export interface StuckRecord {
  offset: number;
  attempts: number;
  waited_s: number;
  reason: string;
  is_redriven: boolean;
}

export interface Group extends GroupSummary {
  lag: number;
  members: { id: number; instance: string | null; client: string; topics: string[] }[];
  partitions: GroupPartition[];
  dead_letters: Record<string, number>;
}

export interface Reset {
  partition: number;
  before: number | null;
  after: number;
}

export interface Identity {
  principal: string;
  method: "token" | "certificate" | "node" | "none";
  expires_ms: number | null;
  permissions: boolean;
}
