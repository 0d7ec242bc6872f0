import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.nio.file.Files;
import java.nio.file.NoSuchFileException;
import java.nio.file.Path;
import java.nio.file.StandardCopyOption;
import java.util.Map;
import java.util.Optional;
import org.apache.kafka.server.log.remote.storage.LogSegmentData;
import org.apache.kafka.server.log.remote.storage.RemoteLogSegmentMetadata;
import org.apache.kafka.server.log.remote.storage.RemoteResourceNotFoundException;
import org.apache.kafka.server.log.remote.storage.RemoteStorageException;
import org.apache.kafka.server.log.remote.storage.RemoteStorageManager;

/** Tiered storage for Kafka in a folder. Reads wait while the folder has a file named silent. */
public class FolderStorage implements RemoteStorageManager {
    private static final String RECORDS = "RECORDS";

    private Path folder;

    @Override
    public void configure(Map<String, ?> settings) {
        folder = Path.of(settings.get("folder").toString());
    }

    @Override
    public Optional<RemoteLogSegmentMetadata.CustomMetadata> copyLogSegmentData(
            RemoteLogSegmentMetadata segment, LogSegmentData data) throws RemoteStorageException {
        var files = Map.of(
            RECORDS, data.logSegment(),
            IndexType.OFFSET, data.offsetIndex(),
            IndexType.TIMESTAMP, data.timeIndex(),
            IndexType.PRODUCER_SNAPSHOT, data.producerSnapshotIndex());
        var epochs = new byte[data.leaderEpochIndex().remaining()];
        data.leaderEpochIndex().get(epochs);
        try {
            for (var file : files.entrySet()) {
                Files.copy(file.getValue(), path(segment, file.getKey()), StandardCopyOption.REPLACE_EXISTING);
            }
            Files.write(path(segment, IndexType.LEADER_EPOCH), epochs);
        } catch (IOException error) {
            throw new RemoteStorageException(error);
        }
        return Optional.empty();
    }

    @Override
    public InputStream fetchLogSegment(RemoteLogSegmentMetadata segment, int first)
            throws RemoteStorageException {
        return fetchLogSegment(segment, first, segment.segmentSizeInBytes() - 1);
    }

    @Override
    public InputStream fetchLogSegment(RemoteLogSegmentMetadata segment, int first, int last)
            throws RemoteStorageException {
        return new ByteArrayInputStream(read(path(segment, RECORDS)), first, last - first + 1);
    }

    @Override
    public InputStream fetchIndex(RemoteLogSegmentMetadata segment, IndexType type)
            throws RemoteStorageException {
        return new ByteArrayInputStream(read(path(segment, type)));
    }

    /** The test removes the whole folder. */
    @Override
    public void deleteLogSegmentData(RemoteLogSegmentMetadata segment) {}

    @Override
    public void close() {}

    private Path path(RemoteLogSegmentMetadata segment, Object part) {
        return folder.resolve(segment.remoteLogSegmentId().id() + "." + part);
    }

    private byte[] read(Path path) throws RemoteStorageException {
        try {
            while (Files.exists(folder.resolve("silent"))) {
                Thread.sleep(50);
            }
            return Files.readAllBytes(path);
        } catch (NoSuchFileException error) {
            throw new RemoteResourceNotFoundException(error);
        } catch (IOException | InterruptedException error) {
            throw new RemoteStorageException(error);
        }
    }
}
