'use strict'

const path = require('node:path')
const { setTimeout: sleep } = require('node:timers/promises')
const grpc = require('@grpc/grpc-js')
const protoLoader = require('@grpc/proto-loader')

const file = path.join(__dirname, '../../../api/_pb/plain.proto')
// Offsets are strings, because a number is exact only up to 53 bits.
const definition = protoLoader.loadSync(file, { longs: String, defaults: true })
const { Records, GroupService, EventService } = grpc.loadPackageDefinition(definition).quorumlog.v1

// Longer than a node looks for a leader (10 s).
const TIMEOUT_MS = 15_000

// Retries end after this time without a response.
const PATIENCE_MS = 120_000

function isRetryable (error) {
  const { UNAVAILABLE, UNKNOWN, DEADLINE_EXCEEDED, INTERNAL, CANCELLED, UNIMPLEMENTED } = grpc.status
  const [reason] = error.metadata?.get('quorumlog-reason') ?? []
  // Without a reason, a proxy has cut the call off.
  if (error.code === INTERNAL) return !reason
  // A proxy is starting.
  if (error.code === UNIMPLEMENTED) return !reason && error.details.includes('404')
  return [UNAVAILABLE, UNKNOWN, DEADLINE_EXCEEDED, CANCELLED].includes(error.code) || reason === 'OVERLOADED'
}

/** The nodes of one cluster. Any node accepts every call. If a node fails, the next one is used. */
class Nodes {
  constructor (addresses, Service = Records) {
    // The loss of a node that does not close its connections is detected within 15 s.
    const options = { 'grpc.keepalive_time_ms': 10_000, 'grpc.keepalive_timeout_ms': 5_000 }
    this.clients = addresses.map(address =>
      new Service(address, grpc.credentials.createInsecure(), options))
    this.current = 0
  }

  /**
   * Tries one node after the other until a call succeeds, or fails with an error that is not retryable. This error
   * has the number of `attempts`. A stream sets `respondedAt` with each response.
   */
  async try (call) {
    this.respondedAt = Date.now()
    for (let attempts = 1; ; attempts++) {
      try {
        return await call(this.clients[this.current])
      } catch (error) {
        if (!isRetryable(error) || Date.now() > this.respondedAt + PATIENCE_MS) throw Object.assign(error, { attempts })
        this.current = (this.current + 1) % this.clients.length
        await sleep(100)
      }
    }
  }

  call (method, request) {
    return this.try(client => new Promise((resolve, reject) => {
      const deadline = Date.now() + TIMEOUT_MS
      client[method](request, { deadline }, (error, response) => error ? reject(error) : resolve(response))
    }))
  }
}

/** Appends each record exactly once, even if it has to repeat a request. Call `append` again only after it has ended. */
class Producer {
  constructor (nodes) {
    this.nodes = nodes
  }

  /** Returns the partition and the offset of each record. */
  async append (topic, ...records) {
    for (;;) {
      if (!this.id) {
        this.id = (await this.nodes.call('NewProducer', {})).producerId
        this.number = 0
      }
      this.number += 1
      const request = { topic, records, producerId: this.id, requestNumber: this.number }
      try {
        return (await this.nodes.call('Append', request)).positions
      } catch (error) {
        if (error.code !== grpc.status.ABORTED) throw error
        // PRODUCER_FORGOTTEN: the records of this producer were deleted, and the partition no longer knows its requests.
        this.id = null
        // An earlier attempt may have succeeded.
        if (error.attempts > 1) throw error
      }
    }
  }
}

/** Calls `handle` with every record of the topic, from the first one on. Does not end. */
function follow (nodes, topic, handle) {
  const request = { topic, nextOffsets: {}, follow: true }
  return nodes.try(async client => {
    for await (const { records, nextOffsets, topicId } of client.Read(request)) {
      for (const record of records) await handle(record)
      Object.assign(request.nextOffsets, nextOffsets)
      request.topicId = topicId
      nodes.respondedAt = Date.now()
    }
  })
}

/**
 * Calls `handle` with this member's share of the records, at least once. `nodes` has the `GroupService`. When `signal` is
 * aborted, it finishes the present record and leaves the group.
 */
function consume (nodes, join, handle, signal) {
  return nodes.try(async client => {
    if (signal?.aborted) return
    const stream = client.JoinGroup()
    let finished = 0
    let isHandling = false
    const acknowledge = () => {
      if (stream.writableEnded) return
      if (signal?.aborted && !isHandling) stream.end({ ackThrough: finished, stop: true })
      else stream.write({ ackThrough: finished })
    }
    const heartbeat = setInterval(acknowledge, 1000)
    try {
      stream.write({ join })
      for await (const { records, firstId } of stream) {
        isHandling = true
        for (const [index, record] of records.entries()) {
          if (signal?.aborted) break
          await handle(record)
          finished = Number(firstId) + index
        }
        isHandling = false
        nodes.respondedAt = Date.now()
        acknowledge()
      }
    } finally {
      clearInterval(heartbeat)
      stream.cancel()
    }
  })
}

module.exports = { EventService, GroupService, Nodes, Producer, consume, follow }
