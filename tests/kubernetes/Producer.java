import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

/** Creates the README's topics if they are missing, and sends each line of the standard input to one of them. */
public class Producer {
    void main() throws Exception {
        Map<String, Object> config = Map.of("bootstrap.servers", "kafka.example.com:9092");
        try (Admin admin = Admin.create(config)) {
            if (!admin.listTopics().names().get().contains("readings")) {
                var rejected = new NewTopic("readings-rejected", 1, (short) 1);
                admin.createTopics(List.of(new NewTopic("readings", 4, (short) 1), rejected)).all().get();
            }
        }
        try (var producer = new KafkaProducer<>(config, new StringSerializer(), new StringSerializer())) {
            for (String line = IO.readln(); line != null; line = IO.readln()) {
                producer.send(new ProducerRecord<>("readings", line, line)).get();
            }
        }
    }
}
