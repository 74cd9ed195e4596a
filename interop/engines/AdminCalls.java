import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.function.Function;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.common.*;
import org.apache.kafka.common.acl.*;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.quota.*;
import org.apache.kafka.common.resource.*;
import org.apache.kafka.common.serialization.StringDeserializer;

/**
 * Prints a line for each call: its name, a tab, and its result or exception.
 * Argument: BOOTSTRAP, of a broker with id 1 and with records in the topic "orders".
 */
class AdminCalls {
    static final List<String> TOPICS = List.of("orders");
    static final TopicPartition PARTITION = new TopicPartition("orders", 0);
    static final StringDeserializer TEXT = new StringDeserializer();
    static Admin admin;

    public static void main(String[] arguments) throws Exception {
        admin = Admin.create(Map.of("bootstrap.servers", arguments[0]));
        cluster();
        topics();
        configs();
        security();
        group(arguments[0], "classic");
        group(arguments[0], "consumer");
        transactions();
        show("share consumer", () -> {
            Map<String, Object> settings = Map.of("bootstrap.servers", arguments[0], "group.id", "share");
            var consumer = new KafkaShareConsumer<>(settings, TEXT, TEXT);
            consumer.subscribe(TOPICS);
            return consumer.poll(Duration.ofSeconds(5)).count();
        });
        System.exit(0);
    }

    static void cluster() {
        var cluster = admin.describeCluster(new DescribeClusterOptions().includeAuthorizedOperations(true));
        show("describeCluster", () -> each(cluster.nodes().get(), Node::id) + " " + cluster.controller().get().id());
        show("cluster operations", () -> new TreeSet<>(cluster.authorizedOperations().get()));
        for (var name : List.of("group.version", "transaction.version")) {
            show(name, () ->
                admin.describeFeatures().featureMetadata().get().finalizedFeatures().get(name).maxVersionLevel());
        }
        show("describeMetadataQuorum", () -> admin.describeMetadataQuorum().quorumInfo().get().leaderId());
        var dirs = admin.describeLogDirs(List.of(1)).descriptions().get(1);
        show("describeLogDirs", () -> each(dirs.get().values(), dir -> dir.replicaInfos().get(PARTITION).size() > 0));
        show("usable disk space", () -> each(dirs.get().values(), dir -> dir.usableBytes().isPresent()));
        show("listPartitionReassignments", () -> admin.listPartitionReassignments().reassignments().get());
        var move = Map.of(PARTITION, Optional.of(new NewPartitionReassignment(List.of(1))));
        show("alterPartitionReassignments", () -> admin.alterPartitionReassignments(move).all().get());
        show("electLeaders", () -> each(
            admin.electLeaders(ElectionType.PREFERRED, Set.of(PARTITION)).partitions().get().values(),
            error -> error.map(Object::getClass)));
    }

    static void topics() throws Exception {
        var options = new DescribeTopicsOptions().includeAuthorizedOperations(true).partitionSizeLimitPerResponse(2);
        var topic = admin.describeTopics(TOPICS, options).topicNameValues().get("orders");
        show("describeTopics", () -> each(topic.get().partitions(),
            p -> List.of(p.partition(), p.leader().id(), p.replicas().size(), p.isr().size())));
        show("topic operations", () -> new TreeSet<>(topic.get().authorizedOperations()));
        show("describeTopics by id", () -> each(
            admin.describeTopics(byId(topic.get().topicId())).allTopicIds().get().values(), TopicDescription::name));
        show("listTopics", () -> new TreeSet<>(admin.listTopics().names().get()));
        var created = admin.createTopics(List.of(new NewTopic("brief", 2, (short) 1)));
        show("createTopics", () ->
            created.numPartitions("brief").get() + " " + created.replicationFactor("brief").get());
        show("createPartitions", () ->
            admin.createPartitions(Map.of("brief", NewPartitions.increaseTo(3))).all().get());
        show("deleteTopics by id", () -> admin.deleteTopics(byId(created.topicId("brief").get())).all().get());
        show("deleteRecords", () ->
            admin.deleteRecords(Map.of(PARTITION, RecordsToDelete.beforeOffset(1))).all().get());
        for (var spec : List.of(OffsetSpec.earliest(), OffsetSpec.latest(), OffsetSpec.maxTimestamp(),
                OffsetSpec.forTimestamp(6), OffsetSpec.earliestLocal(), OffsetSpec.latestTiered())) {
            show(spec.getClass().getSimpleName(), () -> admin.listOffsets(Map.of(PARTITION, spec)).all().get());
        }
    }

    static void configs() throws Exception {
        for (var entry : config(ConfigResource.Type.TOPIC, "orders").entries()) {
            show(entry.name(), () -> entry.type() + " " + entry.value());
        }
        show("broker config", () -> config(ConfigResource.Type.BROKER, "1").get("num.partitions").value());
        show("alter broker config", () -> alter(ConfigResource.Type.BROKER, "1", "log.cleaner.backoff.ms"));
        show("alter group config", () -> alter(ConfigResource.Type.GROUP, "tuned", "consumer.session.timeout.ms"));
        show("group config", () ->
            config(ConfigResource.Type.GROUP, "tuned").get("consumer.heartbeat.interval.ms").value());
        show("listConfigResources", () -> each(
            admin.listConfigResources(Set.of(ConfigResource.Type.BROKER), new ListConfigResourcesOptions()).all().get(),
            ConfigResource::name));
    }

    static void security() {
        var acl = new AclBinding(
            new ResourcePattern(ResourceType.TOPIC, "other", PatternType.LITERAL),
            new AccessControlEntry("User:ada", "*", AclOperation.READ, AclPermissionType.ALLOW));
        show("describeAcls", () -> admin.describeAcls(AclBindingFilter.ANY).values().get());
        show("createAcls", () -> admin.createAcls(List.of(acl)).all().get());
        show("deleteAcls", () -> admin.deleteAcls(List.of(acl.toFilter())).all().get());
        var quota = new ClientQuotaAlteration(
            new ClientQuotaEntity(Map.of("user", "ada")),
            List.of(new ClientQuotaAlteration.Op("producer_byte_rate", 1e6)));
        show("describeClientQuotas", () -> admin.describeClientQuotas(ClientQuotaFilter.all()).entities().get());
        show("alterClientQuotas", () -> admin.alterClientQuotas(List.of(quota)).all().get());
        show("describeUserScramCredentials", () -> admin.describeUserScramCredentials().all().get());
    }

    /** The group is named after its protocol. */
    static void group(String bootstrap, String name) {
        Map<String, Object> settings = Map.of(
            "bootstrap.servers", bootstrap, "group.id", name, "group.protocol", name, "group.instance.id", "one",
            "auto.offset.reset", "earliest");
        try (var consumer = new KafkaConsumer<>(settings, TEXT, TEXT)) {
            show(name + ": poll", () -> {
                consumer.subscribe(TOPICS);
                int count = consumer.poll(Duration.ofSeconds(60)).count();
                consumer.commitSync();
                return count;
            });
            var options = new DescribeConsumerGroupsOptions().includeAuthorizedOperations(true);
            show(name + ": describeConsumerGroups", () -> each(
                admin.describeConsumerGroups(List.of(name), options).all().get().values(),
                group -> List.of(group.type(), group.groupState(), group.partitionAssignor(),
                    new TreeSet<>(group.authorizedOperations()),
                    each(group.members(), member -> member.assignment().topicPartitions().size()))));
            show(name + ": listGroups", () -> each(admin.listGroups().all().get(), group -> group));
        }
        show(name + ": removeMembers", () ->
            admin.removeMembersFromConsumerGroup(name, new RemoveMembersFromConsumerGroupOptions()).all().get());
        show(name + ": listOffsets", () ->
            admin.listConsumerGroupOffsets(name).partitionsToOffsetAndMetadata().get().get(PARTITION));
        show(name + ": deleteOffsets", () -> admin.deleteConsumerGroupOffsets(name, Set.of(PARTITION)).all().get());
        show(name + ": alterOffsets", () ->
            admin.alterConsumerGroupOffsets(name, Map.of(PARTITION, new OffsetAndMetadata(2))).all().get());
    }

    static void transactions() {
        var ids = List.of("payer");
        show("fenceProducers", () -> admin.fenceProducers(ids).all().get());
        show("describeTransactions", () -> admin.describeTransactions(ids).description("payer").get().state());
        for (var pattern : List.of("pay.*", "pay")) {
            var options = new ListTransactionsOptions().filterOnTransactionalIdPattern(pattern);
            show("listTransactions " + pattern, () -> admin.listTransactions(options).all().get().size());
        }
        show("describeProducers", () -> admin.describeProducers(List.of(PARTITION)).all().get());
    }

    static TopicCollection byId(Uuid id) {
        return TopicCollection.ofTopicIds(List.of(id));
    }

    static Config config(ConfigResource.Type type, String name) throws Exception {
        var resource = new ConfigResource(type, name);
        return admin.describeConfigs(List.of(resource)).all().get().get(resource);
    }

    static Object alter(ConfigResource.Type type, String name, String key) throws Exception {
        var change = new AlterConfigOp(new ConfigEntry(key, "50000"), AlterConfigOp.OpType.SET);
        return admin.incrementalAlterConfigs(Map.of(new ConfigResource(type, name), List.of(change))).all().get();
    }

    static <T> List<String> each(Collection<T> items, Function<T, Object> part) {
        return items.stream().map(part).map(String::valueOf).sorted().toList();
    }

    static void show(String name, Callable<Object> call) {
        try {
            System.out.println(name + "\t" + call.call());
        } catch (Exception error) {
            System.out.println(name + "\t" + (error instanceof ExecutionException ? error.getCause() : error));
        }
    }
}
