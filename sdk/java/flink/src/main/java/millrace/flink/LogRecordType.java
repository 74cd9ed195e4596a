package millrace.flink;

import java.io.IOException;
import java.lang.reflect.Type;
import java.util.HashMap;
import java.util.Map;
import org.apache.flink.api.common.serialization.SerializerConfig;
import org.apache.flink.api.common.typeinfo.TypeHint;
import org.apache.flink.api.common.typeinfo.TypeInfoFactory;
import org.apache.flink.api.common.typeinfo.TypeInformation;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.api.common.typeutils.TypeSerializer;
import org.apache.flink.api.common.typeutils.TypeSerializerSnapshot;
import org.apache.flink.api.common.typeutils.base.TypeSerializerSingleton;
import org.apache.flink.api.common.typeutils.base.array.BytePrimitiveArraySerializer;
import org.apache.flink.api.java.typeutils.GenericTypeInfo;
import org.apache.flink.core.memory.DataInputView;
import org.apache.flink.core.memory.DataOutputView;
import org.apache.flink.types.StringValue;

/** Sends records between tasks without reflection, and never copies them. No state has this encoding. */
final class LogRecordType extends GenericTypeInfo<LogRecord> {
    private static final long serialVersionUID = 1;

    LogRecordType() {
        super(LogRecord.class);
    }

    @Override
    public TypeSerializer<LogRecord> createSerializer(SerializerConfig config) {
        return new Serializer();
    }

    /** Flink 1.20 would use Kryo for a map. Flink 2 keeps its own type, which users' state may have. */
    public static final class Headers extends TypeInfoFactory<Map<String, byte[]>> {
        @Override
        public TypeInformation<Map<String, byte[]>> createTypeInfo(
                Type type, Map<String, TypeInformation<?>> parameters) {
            var own = TypeInformation.of(new TypeHint<Map<String, byte[]>>() {});
            return own instanceof GenericTypeInfo
                    ? Types.MAP(Types.STRING, TypeInformation.of(byte[].class)) : own;
        }
    }

    private static final class Serializer extends TypeSerializerSingleton<LogRecord> {
        private static final long serialVersionUID = 1;
        private static final LogRecord.Op[] OPS = LogRecord.Op.values();
        private static final BytePrimitiveArraySerializer BYTES = BytePrimitiveArraySerializer.INSTANCE;

        @Override
        public void serialize(LogRecord record, DataOutputView out) throws IOException {
            out.writeUTF(record.stream());
            out.writeLong(record.offset());
            out.writeLong(record.version());
            out.writeByte(record.op().ordinal());
            BYTES.serialize(record.key(), out);
            BYTES.serialize(record.value(), out);
            out.writeInt(record.headers().size());
            for (var header : record.headers().entrySet()) {
                StringValue.writeString(header.getKey(), out);
                BYTES.serialize(header.getValue(), out);
            }
            out.writeLong(record.timeMs());
            out.writeBoolean(record.eventTimeUs() != null);
            if (record.eventTimeUs() != null) {
                out.writeLong(record.eventTimeUs());
            }
        }

        @Override
        public LogRecord deserialize(DataInputView in) throws IOException {
            return new LogRecord(in.readUTF(), in.readLong(), in.readLong(), OPS[in.readByte()],
                    BYTES.deserialize(in), BYTES.deserialize(in), readHeaders(in), in.readLong(),
                    in.readBoolean() ? in.readLong() : null);
        }

        @Override
        public LogRecord deserialize(LogRecord reuse, DataInputView in) throws IOException {
            return deserialize(in);
        }

        @Override
        public boolean isImmutableType() {
            return true;
        }

        @Override
        public LogRecord createInstance() {
            return null;
        }

        @Override
        public LogRecord copy(LogRecord record) {
            return record;
        }

        @Override
        public LogRecord copy(LogRecord record, LogRecord reuse) {
            return record;
        }

        @Override
        public void copy(DataInputView in, DataOutputView out) throws IOException {
            serialize(deserialize(in), out);
        }

        @Override
        public int getLength() {
            return -1;
        }

        @Override
        public TypeSerializerSnapshot<LogRecord> snapshotConfiguration() {
            throw new UnsupportedOperationException("records are not stored in state");
        }

        private static Map<String, byte[]> readHeaders(DataInputView in) throws IOException {
            var headers = new HashMap<String, byte[]>();
            for (int left = in.readInt(); left > 0; left--) {
                headers.put(StringValue.readString(in), BYTES.deserialize(in));
            }
            return headers;
        }
    }
}
