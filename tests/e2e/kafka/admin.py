"""An unmodified Kafka admin client for the tests in admin.rs: `BROKER ADMIN_SECRET SHOP_SECRET`."""

import sys

from confluent_kafka import Consumer, KafkaException, TopicCollection
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
    ResourcePatternType,
    ResourceType,
)

TIMEOUT = 20
broker, admin_secret, shop_secret = sys.argv[1:]


def access(mechanism, name, secret):
    sasl = {"sasl.mechanism": mechanism, "sasl.username": name, "sasl.password": secret}
    return {"bootstrap.servers": broker, "security.protocol": "SASL_PLAINTEXT", **sasl}


def failure(future):
    try:
        future.result(TIMEOUT)
    except KafkaException as error:
        return error.args[0]
    sys.exit("the request succeeded")


def acl_filter(resource="ANY", name=None, pattern="ANY", principal=None, operation="ANY", permission="ANY"):
    resource, pattern = ResourceType[resource], ResourcePatternType[pattern]
    operation, permission = AclOperation[operation], AclPermissionType[permission]
    return AclBindingFilter(resource, name, pattern, principal, None, operation, permission)


def acls(**conditions):
    found = admin.describe_acls(acl_filter(**conditions)).result(TIMEOUT)
    return sorted(f"{acl.principal} {acl.operation.name} {acl.resource_pattern_type.name} {acl.name}" for acl in found)


admin = AdminClient(access("SCRAM-SHA-512", "root", admin_secret))
shop_access = access("SCRAM-SHA-256", "shop", shop_secret)
shop = AdminClient(shop_access)

reads_orders = "User:shop READ PREFIXED orders."
reads_group = "User:shop READ LITERAL g"
assert acls(principal="User:shop") == [reads_group, reads_orders]
assert acls(resource="GROUP", name="g") == [reads_group]
assert acls(resource="TOPIC", name="orders.eu", pattern="MATCH") == ["User:root ALL LITERAL *", reads_orders]
assert acls(pattern="PREFIXED") == [reads_orders]
assert acls(name="orders.eu") == acls(permission="DENY") == acls(principal="User:shop", operation="WRITE") == []
# librdkafka drops the error code of this response. The authorization table checks it.
assert shop.describe_acls(acl_filter()).result(TIMEOUT) == []
binding = AclBinding("TOPIC", "t", "LITERAL", "User:shop", "*", "READ", "ALLOW")
for futures in [admin.create_acls([binding]), admin.delete_acls([acl_filter()])]:
    (future,) = futures.values()
    assert "logmill token" in failure(future).str()

described = shop.describe_topics(TopicCollection(["orders.eu"]), include_authorized_operations=True)
operations = described["orders.eu"].result(TIMEOUT).authorized_operations
assert sorted(operation.name for operation in operations) == ["DESCRIBE", "DESCRIBE_CONFIGS", "READ"]

# The client falls back from ConsumerGroupDescribe to DescribeGroups.
assert shop.describe_consumer_groups(["g"])["g"].result(TIMEOUT).state.name == "DEAD"
consumer = Consumer({**shop_access, "group.id": "g", "group.protocol": "consumer"})
consumer.subscribe(["orders.eu"])
try:
    error = consumer.poll(TIMEOUT).error()
except KafkaException as raised:
    error = raised.args[0]
assert "version not supported" in error.str(), error
