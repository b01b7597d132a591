# Enqueues Sidekiq jobs, then runs them: `ruby sidekiq_jobs.rb PORT JOBS`. See ../queues.py.
#
# The worker is a second process that loads this file. It appends each job's number and time to a
# file, so that counting the runs adds no load to the server.

require "json"
require "sidekiq"
require "sidekiq/api"
require "tempfile"

PRODUCERS = 10
CONCURRENCY = 10
STALL_SECONDS = 30

def now
  Process.clock_gettime(Process::CLOCK_MONOTONIC)
end

class Record
  include Sidekiq::Worker

  def perform(number)
    JOURNAL.syswrite("#{number} #{now}\n")
  end
end

def enqueue(jobs)
  Sidekiq.redis(&:ping)
  start = now
  producers = Array.new(PRODUCERS) do |first|
    Thread.new { first.step(jobs - 1, PRODUCERS) { |number| Record.perform_async(number) } }
  end
  producers.each(&:join)
  now - start
end

def drain(url, journal, jobs)
  environment = { "BENCH_URL" => url, "BENCH_JOURNAL" => journal.path }
  program = [RbConfig.ruby, "-rsidekiq/cli", "-e", "Sidekiq::CLI.instance.tap(&:parse).run", "--"]
  options = ["-r", File.expand_path(__FILE__), "-c", CONCURRENCY.to_s, "-e", "production"]
  worker = Process.detach(spawn(environment, *program, *options, out: :err))
  begin
    done, progressed = 0, now
    while done < jobs
      sleep 0.1
      if (count = journal.read.count("\n")) > 0
        done, progressed = done + count, now
      elsif !worker.alive? || now - progressed > STALL_SECONDS
        abort "the worker exited or stalled after #{done} of #{jobs} jobs"
      end
    end
  ensure
    Process.kill("TERM", worker.pid) if worker.alive?
    Process.kill("KILL", worker.pid) unless worker.join(STALL_SECONDS)
  end
  abort "the worker did not stop cleanly: #{worker.value}" unless worker.value.success?
end

def verify(numbers, jobs)
  runs = numbers.tally
  wrong = (runs.keys | [*0...jobs]).find { |number| runs[number] != 1 || number >= jobs }
  abort "job #{wrong} ran #{runs.fetch(wrong, 0)} times" if wrong
  left = [Sidekiq::Queue, Sidekiq::RetrySet, Sidekiq::DeadSet].sum { |kind| kind.new.size }
  abort "#{left} jobs are still queued or have failed" if left > 0
end

def main
  abort "usage: ruby sidekiq_jobs.rb PORT JOBS" unless ARGV.size == 2 && ARGV.all?(/\A[1-9]\d*\z/)
  url, jobs = "redis://:#{ENV["BENCH_PASSWORD"]}@127.0.0.1:#{ARGV[0]}", ARGV[1].to_i
  Sidekiq.configure_client { |config| config.redis = { url: url, size: PRODUCERS } }
  enqueue_seconds = enqueue(jobs)
  records = Tempfile.create do |journal|
    drain(url, journal, jobs)
    File.readlines(journal.path).map(&:split)
  end
  verify(records.map { |number, _| number.to_i }, jobs)
  first, last = records.map { |_, time| time.to_f }.minmax
  puts JSON.generate(enqueue_seconds: enqueue_seconds, drain_seconds: last - first)
end

# With Sidekiq 6, version 4 of the redis gem would print a deprecation warning for every job.
if defined?(Redis) && Redis.respond_to?(:silence_deprecations=)
  Redis.silence_deprecations = true
end

if Sidekiq.server?
  JOURNAL = File.open(ENV.fetch("BENCH_JOURNAL"), "a")
  Sidekiq.configure_server do |config|
    config.redis = { url: ENV.fetch("BENCH_URL") }
    config.logger.level = Logger::WARN
  end
else
  main
end
