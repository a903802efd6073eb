"""Unmodified boto3 against a broker: `client.py SCENARIO URL ACCESS_KEY SECRET_KEY`. Exits if an assertion fails."""

import datetime
import json
import sys
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import boto3
import botocore.auth
import botocore.exceptions
from botocore.config import Config


def connect(url, access_key, secret_key, region="eu-north-1"):
    config = Config(retries={"total_max_attempts": 1}, read_timeout=60)
    return boto3.client("sqs", endpoint_url=url, region_name=region, config=config,
                        aws_access_key_id=access_key, aws_secret_access_key=secret_key)


def refused(code, call, **parameters):
    try:
        call(**parameters)
    except botocore.exceptions.ClientError as error:
        found = error.response["Error"]
        assert found["Code"] == code, found
        return found["Message"]
    raise AssertionError(f"{code} was expected")


def receive(sqs, queue, count=10, wait=10, **parameters):
    names = {"MessageSystemAttributeNames": ["All"], "MessageAttributeNames": ["All"]}
    answer = sqs.receive_message(QueueUrl=queue, MaxNumberOfMessages=count, WaitTimeSeconds=wait, **names, **parameters)
    return answer.get("Messages", [])


def messages(sqs, url):
    queue = sqs.create_queue(QueueName="mails", Attributes={"VisibilityTimeout": "60"})["QueueUrl"]
    assert queue == f"{url}/000000000000/mails", queue
    assert sqs.create_queue(QueueName="mails")["QueueUrl"] == queue
    refused("QueueAlreadyExists", sqs.create_queue, QueueName="mails", Attributes={"VisibilityTimeout": "61"})
    assert sqs.get_queue_url(QueueName="mails")["QueueUrl"] == queue
    assert sqs.list_queues(QueueNamePrefix="ma")["QueueUrls"] == [queue]
    attributes = {
        "event": {"DataType": "String", "StringValue": "signup"},
        "size": {"DataType": "Number", "StringValue": "42"},
        "raw": {"DataType": "Binary", "BinaryValue": b"\x00\xff"},
    }
    sent = sqs.send_message(QueueUrl=queue, MessageBody="hello \u00e9 \U0001f600", MessageAttributes=attributes)
    [message] = receive(sqs, queue)
    assert message["Body"] == "hello \u00e9 \U0001f600"
    assert message["MessageAttributes"] == attributes, message
    for ours, theirs in [("MessageId", "MessageId"), ("MD5OfBody", "MD5OfMessageBody"),
                         ("MD5OfMessageAttributes", "MD5OfMessageAttributes")]:
        assert message[ours] == sent[theirs], (ours, message, sent)
    assert message["Attributes"]["ApproximateReceiveCount"] == "1"
    counts = lambda: [sqs.get_queue_attributes(QueueUrl=queue, AttributeNames=["All"])["Attributes"][name] for name in
                      ["ApproximateNumberOfMessages", "ApproximateNumberOfMessagesNotVisible"]]
    assert counts() == ["0", "1"], counts()
    assert receive(sqs, queue, wait=0) == []
    sqs.change_message_visibility(QueueUrl=queue, ReceiptHandle=message["ReceiptHandle"], VisibilityTimeout=0)
    [again] = receive(sqs, queue)
    assert (again["MessageId"], again["Attributes"]["ApproximateReceiveCount"]) == (message["MessageId"], "2")
    # The first receipt handle has expired: it changes no visibility, but still deletes the message.
    refused("AWS.SimpleQueueService.MessageNotInflight", sqs.change_message_visibility,
            QueueUrl=queue, ReceiptHandle=message["ReceiptHandle"], VisibilityTimeout=5)
    assert counts() == ["0", "1"], counts()
    for received in [message, again]:
        sqs.delete_message(QueueUrl=queue, ReceiptHandle=received["ReceiptHandle"])
        assert counts() == ["0", "0"], counts()
    # A waiting client gets the next message.
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(receive, sqs, queue, wait=20)
        sqs.send_message(QueueUrl=queue, MessageBody="next")
        assert waiting.result()[0]["Body"] == "next"
    # A visibility timeout of 0 makes the message visible again immediately.
    sqs.send_message(QueueUrl=queue, MessageBody="peek")
    assert [receive(sqs, queue, VisibilityTimeout=0)[0]["Body"] for _ in range(2)] == ["peek", "peek"]
    sqs.purge_queue(QueueUrl=queue)
    assert (receive(sqs, queue, wait=0), counts()) == ([], ["0", "0"])
    sqs.delete_queue(QueueUrl=queue)
    message = refused("AWS.SimpleQueueService.NonExistentQueue", sqs.send_message, QueueUrl=queue, MessageBody="x")
    assert "mails" in message
    try:
        sqs.get_queue_url(QueueName="mails")
    except sqs.exceptions.QueueDoesNotExist:
        pass


def batches(sqs, _):
    queue = sqs.create_queue(QueueName="batches", tags={"team": "core"})["QueueUrl"]
    entries = [{"Id": str(n), "MessageBody": f"m{n}"} for n in range(10)]
    sent = sqs.send_message_batch(QueueUrl=queue, Entries=entries)
    assert [entry["Id"] for entry in sent["Successful"]] == [str(n) for n in range(10)] and not sent.get("Failed")
    received = receive(sqs, queue)
    assert {message["MessageId"] for message in received} <= {message["MessageId"] for message in sent["Successful"]}
    while len(received) < 10:
        received += receive(sqs, queue)
    settled = [{"Id": str(at), "ReceiptHandle": message["ReceiptHandle"]} for at, message in enumerate(received)]
    longer = sqs.change_message_visibility_batch(QueueUrl=queue, Entries=[{**entry, "VisibilityTimeout": 90} for entry in settled])
    assert len(longer["Successful"]) == 10
    settled[3]["ReceiptHandle"] = "forged"
    deleted = sqs.delete_message_batch(QueueUrl=queue, Entries=settled)
    assert len(deleted["Successful"]) == 9
    assert [(entry["Id"], entry["Code"], entry["SenderFault"]) for entry in deleted["Failed"]] == [("3", "ReceiptHandleIsInvalid", True)]
    prefix = "AWS.SimpleQueueService."
    for code, entries in [
        (prefix + "TooManyEntriesInBatchRequest", [{"Id": str(n), "MessageBody": "x"} for n in range(11)]),
        (prefix + "BatchEntryIdsNotDistinct", [{"Id": "a", "MessageBody": "x"}] * 2),
        (prefix + "InvalidBatchEntryId", [{"Id": "a b", "MessageBody": "x"}]),
        (prefix + "EmptyBatchRequest", []),
        (prefix + "BatchRequestTooLong", [{"Id": str(n), "MessageBody": "x" * 600_000} for n in range(2)]),
    ]:
        refused(code, sqs.send_message_batch, QueueUrl=queue, Entries=entries)
    some = sqs.send_message_batch(QueueUrl=queue, Entries=[{"Id": "a", "MessageBody": "x"}, {"Id": "b", "MessageBody": "\x01"}])
    assert ([entry["Id"] for entry in some["Successful"]], some["Failed"][0]["Code"]) == (["a"], "InvalidMessageContents")
    sqs.tag_queue(QueueUrl=queue, Tags={"stage": "test"})
    sqs.untag_queue(QueueUrl=queue, TagKeys=["team"])
    assert sqs.list_queue_tags(QueueUrl=queue)["Tags"] == {"stage": "test"}


def fifo(sqs, _):
    refused("InvalidParameterValue", sqs.create_queue, QueueName="orders.fifo")
    attributes = {"FifoQueue": "true", "ContentBasedDeduplication": "true"}
    queue = sqs.create_queue(QueueName="orders.fifo", Attributes=attributes)["QueueUrl"]
    refused("MissingParameter", sqs.send_message, QueueUrl=queue, MessageBody="a1")
    sent = [sqs.send_message(QueueUrl=queue, MessageBody=body, MessageGroupId=body[0]) for body in ["a1", "a2", "b1", "a2"]]
    assert sent[1]["MessageId"] == sent[3]["MessageId"], "the second a2 is a duplicate"
    assert sent[0]["SequenceNumber"] < sent[1]["SequenceNumber"]
    seen, first = [], None
    while len(seen) < 3:
        for message in receive(sqs, queue):
            seen.append(message["Body"])
            first = first or message
            assert message["Attributes"]["MessageGroupId"] == message["Body"][0]
            sqs.delete_message(QueueUrl=queue, ReceiptHandle=message["ReceiptHandle"])
    assert sorted(seen) == ["a1", "a2", "b1"] and seen.index("a1") < seen.index("a2"), seen
    refused("InvalidParameterValue", sqs.delete_message, QueueUrl=queue, ReceiptHandle=first["ReceiptHandle"])


def dead_letters(sqs, _):
    failed = sqs.create_queue(QueueName="failed")["QueueUrl"]
    arn = sqs.get_queue_attributes(QueueUrl=failed, AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
    assert arn == "arn:aws:sqs:eu-north-1:000000000000:failed"
    policy = json.dumps({"deadLetterTargetArn": arn, "maxReceiveCount": 2})
    refused("InvalidParameterValue", sqs.create_queue, QueueName="jobs", Attributes={"RedrivePolicy": policy.replace("failed", "none")})
    jobs = sqs.create_queue(QueueName="jobs")["QueueUrl"]
    sqs.set_queue_attributes(QueueUrl=jobs, Attributes={"RedrivePolicy": policy, "VisibilityTimeout": "45"})
    shown = sqs.get_queue_attributes(QueueUrl=jobs, AttributeNames=["All"])["Attributes"]
    assert (shown["RedrivePolicy"], shown["VisibilityTimeout"]) == (policy, "45")
    assert sqs.list_dead_letter_source_queues(QueueUrl=failed)["queueUrls"] == [jobs]
    sent = sqs.send_message(QueueUrl=jobs, MessageBody="job")
    for _ in range(2):
        [message] = receive(sqs, jobs)
        sqs.change_message_visibility(QueueUrl=jobs, ReceiptHandle=message["ReceiptHandle"], VisibilityTimeout=0)
    [message] = receive(sqs, failed, VisibilityTimeout=0)
    assert (message["MessageId"], message["Body"]) == (sent["MessageId"], "job")
    assert message["Attributes"]["DeadLetterQueueSourceArn"].endswith(":jobs")
    sqs.start_message_move_task(SourceArn=arn)
    [message] = receive(sqs, jobs, wait=20)
    assert (message["MessageId"], message["Body"]) == (sent["MessageId"], "job")
    while True:
        [task] = sqs.list_message_move_tasks(SourceArn=arn)["Results"]
        if task["Status"] != "RUNNING":
            break
    assert (task["Status"], task["ApproximateNumberOfMessagesMoved"]) == ("COMPLETED", 1), task
    assert receive(sqs, failed, wait=0) == []
    refused("ResourceNotFoundException", sqs.cancel_message_move_task, TaskHandle="none")


def moved_to_fifo(sqs, _):
    attributes = {"FifoQueue": "true", "ContentBasedDeduplication": "true"}
    failed = sqs.create_queue(QueueName="failed.fifo", Attributes=attributes)["QueueUrl"]
    arn = sqs.get_queue_attributes(QueueUrl=failed, AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
    attributes["RedrivePolicy"] = json.dumps({"deadLetterTargetArn": arn, "maxReceiveCount": 1})
    jobs = sqs.create_queue(QueueName="jobs.fifo", Attributes=attributes)["QueueUrl"]
    sqs.send_message(QueueUrl=jobs, MessageBody="job", MessageGroupId="g")
    [message] = receive(sqs, jobs)
    sqs.change_message_visibility(QueueUrl=jobs, ReceiptHandle=message["ReceiptHandle"], VisibilityTimeout=0)
    [_] = receive(sqs, failed, VisibilityTimeout=0)
    sqs.start_message_move_task(SourceArn=arn, DestinationArn=arn.replace("failed", "jobs"))
    [message] = receive(sqs, jobs, wait=20)
    assert message["Body"] == "job", "a redriven message is not deduplicated"


def refused_queue(sqs, _):
    policy = json.dumps({"deadLetterTargetArn": "arn:aws:sqs:eu-north-1:000000000000:none", "maxReceiveCount": 2})
    refused("InvalidParameterValue", sqs.create_queue, QueueName="q", Attributes={"RedrivePolicy": policy})
    for _ in range(2):
        queue = sqs.create_queue(QueueName="q")["QueueUrl"]
        assert receive(sqs, queue, wait=0) == [], "a deleted queue leaves no messages to the next one"
        sqs.send_message(QueueUrl=queue, MessageBody="x")
        sqs.delete_queue(QueueUrl=queue)


def bad_input(sqs, url):
    queue = sqs.create_queue(QueueName="q")["QueueUrl"]
    for name in ["a b", "", "-x", "../x", "x" * 101, "\u00e9"]:
        try:
            refused("InvalidParameterValue", sqs.create_queue, QueueName=name)
        except botocore.exceptions.ParamValidationError:
            pass
    refused("InvalidAttributeName", sqs.create_queue, QueueName="p", Attributes={"Color": "red"})
    refused("InvalidAttributeValue", sqs.create_queue, QueueName="p", Attributes={"VisibilityTimeout": "-1"})
    refused("InvalidMessageContents", sqs.send_message, QueueUrl=queue, MessageBody="\x00")
    refused("InvalidParameterValue", sqs.send_message, QueueUrl=queue, MessageBody="x" * 1_048_577)
    refused("InvalidParameterValue", sqs.send_message, QueueUrl=queue, MessageBody="x", DelaySeconds=901)
    refused("InvalidParameterValue", sqs.receive_message, QueueUrl=queue, MaxNumberOfMessages=11)
    refused("ReceiptHandleIsInvalid", sqs.delete_message, QueueUrl=queue, ReceiptHandle="AAAA")
    refused("AWS.SimpleQueueService.UnsupportedOperation", sqs.add_permission,
            QueueUrl=queue, Label="l", AWSAccountIds=["1"], Actions=["*"])
    sqs.send_message(QueueUrl=queue, MessageBody="x")
    [message] = receive(sqs, queue)
    handle = message["ReceiptHandle"]
    forged = ("A" if handle[-2] != "A" else "B").join([handle[:-2], handle[-1]])
    refused("ReceiptHandleIsInvalid", sqs.delete_message, QueueUrl=queue, ReceiptHandle=forged)
    counts = sqs.get_queue_attributes(QueueUrl=queue, AttributeNames=["ApproximateNumberOfMessagesNotVisible"])
    assert counts["Attributes"] == {"ApproximateNumberOfMessagesNotVisible": "1"}, "a forged handle deletes nothing"
    key, secret = sys.argv[3:5]
    refused("SignatureDoesNotMatch", connect(url, key, secret + "x").list_queues)
    refused("InvalidClientTokenId", connect(url, "A" * 20, secret).list_queues)
    late = datetime.datetime.now(datetime.timezone.utc) - datetime.timedelta(hours=1)
    with mock.patch.object(botocore.auth, "get_current_datetime", lambda *_, **__: late):
        refused("RequestExpired", connect(url, key, secret).list_queues)
    for target, body, status in [("AmazonSQS.Fly", b"{}", 403), (None, b"Action=ListQueues", 400)]:
        request = urllib.request.Request(url, data=body, headers={"X-Amz-Target": target} if target else {})
        try:
            urllib.request.urlopen(request)
        except urllib.error.HTTPError as error:
            text = error.read().decode()
            assert target or ("<ErrorResponse" in text and "boto3 1.28.82" in text), text
            assert target is None or error.code in (401, 403), (error.code, text)


def delayed(sqs, _):
    queue = sqs.create_queue(QueueName="later")["QueueUrl"]
    sent = sqs.send_message(QueueUrl=queue, MessageBody="later", DelaySeconds=2)
    assert receive(sqs, queue, wait=0) == []
    counts = sqs.get_queue_attributes(QueueUrl=queue, AttributeNames=["ApproximateNumberOfMessagesDelayed"])
    assert counts["Attributes"] == {"ApproximateNumberOfMessagesDelayed": "1"}
    [message] = receive(sqs, queue, wait=20)
    assert (message["MessageId"], message["Body"]) == (sent["MessageId"], "later")


def paused(sqs, _):
    queue = sqs.get_queue_url(QueueName="mails")["QueueUrl"]
    assert receive(sqs, queue, wait=0) == []


def denied(sqs, _):
    refused("AccessDenied", sqs.create_queue, QueueName="other")
    queue = sqs.get_queue_url(QueueName="q")["QueueUrl"]
    sqs.send_message(QueueUrl=queue, MessageBody="x")
    refused("AccessDenied", sqs.receive_message, QueueUrl=queue)


if __name__ == "__main__":
    scenario, address, access_key, secret_key = sys.argv[1:5]
    globals()[scenario](connect(address, access_key, secret_key), address)
