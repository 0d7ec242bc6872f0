"""The list of all fuzz targets. Every decoder of data from files, users or other processes needs
one."""

from typing import Final

from fuzz.arrow_targets import ARROW_TARGETS
from fuzz.backup_targets import BACKUP_TARGETS
from fuzz.core_targets import CORE_TARGETS
from fuzz.event_targets import EVENT_TARGETS
from fuzz.file_targets import FILE_TARGETS
from fuzz.gossip_targets import GOSSIP_TARGETS
from fuzz.group_targets import GROUP_TARGETS
from fuzz.http_targets import HTTP_TARGETS
from fuzz.journal_targets import JOURNAL_TARGETS
from fuzz.kafka_batch_targets import KAFKA_BATCH_TARGETS
from fuzz.kafka_group_targets import KAFKA_GROUP_TARGETS
from fuzz.kafka_message_targets import KAFKA_MESSAGE_TARGETS
from fuzz.kafka_setting_targets import KAFKA_SETTING_TARGETS
from fuzz.log_targets import LOG_TARGETS
from fuzz.loop_targets import LOOP_TARGETS
from fuzz.message_targets import MESSAGE_TARGETS
from fuzz.node_targets import NODE_TARGETS
from fuzz.queue_targets import QUEUE_TARGETS
from fuzz.repair_targets import REPAIR_TARGETS
from fuzz.scram_targets import SCRAM_TARGETS
from fuzz.serf_targets import SERF_TARGETS
from fuzz.storage_targets import STORAGE_TARGETS
from fuzz.stream_targets import STREAM_TARGETS
from fuzz.table_targets import TABLE_TARGETS
from fuzz.text_targets import TEXT_TARGETS
from fuzz.tiering_targets import TIERING_TARGETS
from fuzz.tls_targets import TLS_TARGETS

TARGETS: Final = (
    *STORAGE_TARGETS,
    *LOG_TARGETS,
    *LOOP_TARGETS,
    *JOURNAL_TARGETS,
    *ARROW_TARGETS,
    *MESSAGE_TARGETS,
    *GROUP_TARGETS,
    *REPAIR_TARGETS,
    *GOSSIP_TARGETS,
    *SERF_TARGETS,
    *CORE_TARGETS,
    *TEXT_TARGETS,
    *EVENT_TARGETS,
    *NODE_TARGETS,
    *TABLE_TARGETS,
    *QUEUE_TARGETS,
    *STREAM_TARGETS,
    *HTTP_TARGETS,
    *TIERING_TARGETS,
    *BACKUP_TARGETS,
    *TLS_TARGETS,
    *SCRAM_TARGETS,
    *FILE_TARGETS,
    *KAFKA_BATCH_TARGETS,
    *KAFKA_GROUP_TARGETS,
    *KAFKA_MESSAGE_TARGETS,
    *KAFKA_SETTING_TARGETS,
)
