"""Unmodified boto3 against a broker: `client.py URL ACCESS_KEY SECRET_KEY`. Exits if an assertion fails."""

import json
import sys

import boto3
import botocore.exceptions
from botocore.config import Config

url, access_key, secret_key = sys.argv[1:4]
# One endpoint serves both, as with AWS_ENDPOINT_URL.
sns, sqs = (
    boto3.client(service, endpoint_url=url, region_name="eu-north-1", aws_access_key_id=access_key,
                 aws_secret_access_key=secret_key, config=Config(retries={"total_max_attempts": 1}))
    for service in ("sns", "sqs")
)


def refused(code, call, **parameters):
    try:
        call(**parameters)
    except botocore.exceptions.ClientError as error:
        assert error.response["Error"]["Code"] == code, error.response
    else:
        raise AssertionError(f"{parameters} was accepted")


def create_queue(name, **attributes):
    queue = sqs.create_queue(QueueName=name, Attributes=attributes)["QueueUrl"]
    return queue, sqs.get_queue_attributes(QueueUrl=queue, AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]


def subscribe(topic, queue, arn, **attributes):
    statement = {"Effect": "Allow", "Principal": {"Service": "sns.amazonaws.com"}, "Action": "sqs:SendMessage",
                 "Resource": arn, "Condition": {"ArnEquals": {"aws:SourceArn": topic}}}
    sqs.set_queue_attributes(QueueUrl=queue, Attributes={"Policy": json.dumps({"Statement": [statement]})})
    return sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=arn, Attributes=attributes)["SubscriptionArn"]


def drain(queue):
    """A publish has copied its messages when it returns, so this need not wait."""
    found = []
    while messages := sqs.receive_message(QueueUrl=queue, MaxNumberOfMessages=10, AttributeNames=["All"],
                                          MessageAttributeNames=["All"]).get("Messages"):
        for message in messages:
            sqs.delete_message(QueueUrl=queue, ReceiptHandle=message["ReceiptHandle"])
        found += messages
    return found


def fan_out():
    topic = sns.create_topic(Name="orders", Tags=[{"Key": "team", "Value": "a"}])["TopicArn"]
    assert topic == "arn:aws:sns:eu-north-1:000000000000:orders"
    assert sns.create_topic(Name="orders")["TopicArn"] == topic
    assert sns.list_tags_for_resource(ResourceArn=topic)["Tags"] == [{"Key": "team", "Value": "a"}]
    (all_orders, all_arn), (large, large_arn) = create_queue("all"), create_queue("large")
    first = subscribe(topic, all_orders, all_arn)
    assert subscribe(topic, all_orders, all_arn) == first
    policy = json.dumps({"total": [{"numeric": [">=", 1000]}]})
    subscribe(topic, large, large_arn, RawMessageDelivery="true", FilterPolicy=policy)
    assert sns.get_topic_attributes(TopicArn=topic)["Attributes"]["SubscriptionsConfirmed"] == "2"

    def total(value):
        return {"total": {"DataType": "Number", "StringValue": value}}

    small = sns.publish(TopicArn=topic, Message="ä <small>", Subject="s", MessageAttributes=total("40"))["MessageId"]
    entry = {"Id": "1", "Message": json.dumps({"default": "other", "sqs": "large"}), "MessageStructure": "json",
             "MessageAttributes": total("2500")}
    assert sns.publish_batch(TopicArn=topic, PublishBatchRequestEntries=[entry])["Failed"] == []
    messages = drain(all_orders)
    envelopes = {body["Message"]: body for body in (json.loads(message["Body"]) for message in messages)}
    assert set(envelopes) == {"ä <small>", "large"} and not any("MessageAttributes" in one for one in messages)
    envelope = envelopes["ä <small>"]
    assert (envelope["MessageId"], envelope["TopicArn"], envelope["Subject"]) == (small, topic, "s")
    assert envelope["MessageAttributes"] == {"total": {"Type": "Number", "Value": "40"}}
    assert [(one["Body"], one["MessageAttributes"]) for one in drain(large)] == [("large", total("2500"))]

    refused("InvalidParameter", sns.subscribe, TopicArn=topic, Protocol="email", Endpoint="a@example.com")
    refused("InvalidParameter", sns.create_topic, Name="secret", Attributes={"KmsMasterKeyId": "key"})
    sns.delete_topic(TopicArn=topic)
    refused("NotFound", sns.publish, TopicArn=topic, Message="late")
    assert sns.list_subscriptions()["Subscriptions"] == [] and sns.list_topics()["Topics"] == []


def fifo():
    topic = sns.create_topic(Name="steps.fifo", Attributes={"FifoTopic": "true"})["TopicArn"]
    (ordered, ordered_arn), (plain, plain_arn) = create_queue("steps.fifo", FifoQueue="true"), create_queue("steps")
    subscribe(topic, ordered, ordered_arn)
    subscribe(topic, plain, plain_arn, RawMessageDelivery="true")
    sent = [sns.publish(TopicArn=topic, Message=text, MessageGroupId="g", MessageDeduplicationId=text)
            for text in "abac"]
    messages = drain(ordered)
    envelopes = [json.loads(message["Body"]) for message in messages]
    assert [envelope["Message"] for envelope in envelopes] == list("abc")
    numbers = [sent[index]["SequenceNumber"] for index in (0, 1, 3)]
    assert [envelope["SequenceNumber"] for envelope in envelopes] == numbers == sorted(set(numbers))
    ids = [(one["Attributes"]["MessageGroupId"], one["Attributes"]["MessageDeduplicationId"]) for one in messages]
    assert ids == [("g", text) for text in "abc"]
    assert sorted(message["Body"] for message in drain(plain)) == list("abc")


fan_out()
fifo()
