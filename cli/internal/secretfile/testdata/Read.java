import java.io.FileInputStream;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.StringJoiner;
import java.util.regex.Pattern;
import org.springframework.beans.factory.config.YamlPropertiesFactoryBean;
import org.springframework.core.io.FileSystemResource;
import org.yaml.snakeyaml.DumperOptions;
import org.yaml.snakeyaml.LoaderOptions;
import org.yaml.snakeyaml.Yaml;
import org.yaml.snakeyaml.constructor.SafeConstructor;
import org.yaml.snakeyaml.nodes.Node;
import org.yaml.snakeyaml.nodes.Tag;
import org.yaml.snakeyaml.representer.Representer;
import org.yaml.snakeyaml.resolver.Resolver;

/** Read FORMAT FILE... prints one line of JSON for each file: its values, or null if it is invalid. */
public class Read {
    public static void main(String[] args) {
        for (int i = 1; i < args.length; i++) {
            try {
                StringJoiner object = new StringJoiner(",", "{", "}");
                Map<Object, Object> values = args[0].equals("yaml") ? readYaml(args[i]) : readProperties(args[i]);
                values.forEach((key, value) -> object.add(toJson(key) + ":" + toJson(value)));
                System.out.println(object);
            } catch (Exception | StackOverflowError e) {
                System.out.println("null");
            }
        }
    }

    static Properties readProperties(String file) throws Exception {
        Properties properties = new Properties();
        try (FileInputStream in = new FileInputStream(file)) {
            properties.load(in);
        }
        return properties;
    }

    static Properties readYaml(String file) {
        YamlPropertiesFactoryBean spring = new YamlPropertiesFactoryBean() {
            @Override
            protected Yaml createYaml() {
                Resolver withoutDates = new Resolver() { // as in Spring Boot
                    @Override
                    public void addImplicitResolver(Tag tag, Pattern pattern, String first, int limit) {
                        if (tag != Tag.TIMESTAMP) {
                            super.addImplicitResolver(tag, pattern, first, limit);
                        }
                    }
                };
                LoaderOptions load = new LoaderOptions();
                SafeConstructor constructor = new SafeConstructor(load) {
                    @Override
                    protected Object constructObject(Node node) { // Debian has Spring 4; Spring 5 reads [] as ""
                        Object value = super.constructObject(node);
                        return List.of().equals(value) ? "" : value;
                    }
                };
                DumperOptions dump = new DumperOptions();
                return new Yaml(constructor, new Representer(dump), dump, load, withoutDates);
            }
        };
        spring.setResources(new FileSystemResource(file));
        return spring.getObject();
    }

    static String toJson(Object value) {
        if (value instanceof Number || value instanceof Boolean) {
            return value instanceof Double && !Double.isFinite((Double) value) ? "null" : value.toString();
        }
        StringBuilder text = new StringBuilder("\"");
        for (char c : value.toString().toCharArray()) {
            text.append("\\u").append(Integer.toHexString(0x10000 | c).substring(1));
        }
        return text + "\"";
    }
}
